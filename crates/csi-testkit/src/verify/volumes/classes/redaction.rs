//! Finds secrets in the driver's error messages and log lines, and removes them.

use std::cmp::Reverse;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

const HIDDEN: &str = "***";
const QUOTES: [char; 2] = ['"', '\''];
/// The ASCII characters that are percent-encoded in a part of a URL.
const ENCODED_IN_URLS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns the text with the values of these secrets replaced by `***`.
///
/// Secrets also contain settings such as `lun: "0"`, and hiding those would garble every message. A
/// very short or common value is therefore hidden only if its key looks like a credential, and only
/// where the value is a whole word.
pub(super) fn hide<'a>(
    text: &str,
    secrets: impl Iterator<Item = (&'a String, &'a String)>,
) -> String {
    let mut hidden_anywhere = Vec::new();
    let mut hidden_as_word = Vec::new();
    for (key, value) in secrets {
        // A secret may be a whole configuration file, of which a driver prints one line or value.
        let credentials =
            inner_entries(value).filter(|(key, _)| is_credential(key)).map(|(_, value)| value);
        let parts = value.lines().chain([value.as_str()]).chain(credentials).map(str::trim);
        hidden_anywhere
            .extend(parts.filter(|part| !may_appear_by_chance(part)).flat_map(encodings));
        let value = value.trim();
        if is_credential(key) && may_appear_by_chance(value) && !value.is_empty() {
            hidden_as_word.push(value);
        }
    }
    // Longer secrets are replaced first, because one secret may be a part of another.
    hidden_anywhere.sort_by_key(|secret| Reverse(secret.len()));
    let mut text = text.to_owned();
    for secret in &hidden_anywhere {
        text = text.replace(secret, HIDDEN);
    }
    for secret in hidden_as_word {
        text = hide_word(&text, secret);
    }
    text
}

/// Returns the key and each encoding of the secrets that no text contains by chance or by design.
///
/// Secrets also contain user names, addresses and the IDs of keys, which drivers log on purpose.
pub(super) fn telltales<'a>(
    secrets: impl Iterator<Item = (&'a String, &'a String)>,
    is_public: impl Fn(&str) -> bool,
) -> Vec<(String, String)> {
    let own_entries = Vec::from_iter(secrets.map(|(key, value)| (key.as_str(), value.trim())));
    let file_entries =
        Vec::from_iter(own_entries.iter().flat_map(|(_, value)| inner_entries(value)));
    let is_other = |value: &str| {
        let mut entries = own_entries.iter().chain(&file_entries);
        entries.any(|(key, other)| *other == value && !is_confidential_in_secret(key))
    };
    let own_passwords = own_entries.iter().filter(|(key, _)| is_confidential_in_secret(key));
    let file_passwords = file_entries.iter().filter(|(key, _)| is_confidential_in_file(key));
    own_passwords
        .chain(file_passwords)
        .copied()
        .filter(|(_, value)| is_distinctive(value) && !is_path(value))
        .filter(|(_, value)| !is_other(value) && !is_public(value))
        .flat_map(|(key, value)| encodings(value).map(|encoded| (key.to_owned(), encoded)))
        .collect()
}

/// Whether a value is unlike the words and numbers in a log, such as `admin` and `123456`.
fn is_distinctive(value: &str) -> bool {
    let has_letter = value.contains(char::is_alphabetic);
    let has_other = value.contains(|character: char| !character.is_alphabetic());
    value.chars().count() >= if has_letter && has_other { 7 } else { 14 }
}

/// Returns the keys and values in a secret that is a file, such as `password = "x"`, or JSON.
///
/// A value without quotes may be one word or the rest of its line, so both are returned.
fn inner_entries(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let splits = text.lines().flat_map(|line| {
        line.match_indices(['=', ':']).map(|(at, _)| (&line[..at], line[at + 1..].trim()))
    });
    splits.flat_map(|(before, after)| {
        let before = before.trim_end().trim_end_matches(QUOTES);
        let key = before.rsplit(|c: char| !c.is_alphanumeric() && !"_-.".contains(c)).next();
        let values = match after.chars().next().filter(|first| QUOTES.contains(first)) {
            Some(quote) => [after[1..].split(quote).next(), None],
            None => [after.split([' ', '\t', ',', ';', '&', '}']).next(), Some(after)],
        };
        values.into_iter().filter_map(move |value| key.zip(value))
    })
}

/// Whether a Secret's own key names a password, key or token itself, and not its ID, file or owner.
fn is_confidential_in_secret(key: &str) -> bool {
    let name = normalize_key(key);
    let is_id = ends_with_any(&name, &["accesskey", "publickey"]) && !name.contains("secret");
    is_confidential_in_file(key) || (ends_with_any(&name, &["key", "secret"]) && !is_id)
}

/// Whether a key inside a file names a password or token itself, and not its ID, file or owner.
///
/// A file also has settings, so the last word `key` or `secret` proves nothing, as `labelKey` and
/// `tlsSecret` show. Only well-known names with these words count.
fn is_confidential_in_file(key: &str) -> bool {
    let name = normalize_key(key);
    (ends_with_any(&name, &["password", "passwd", "pwd", "pass", "passphrase", "token"])
        && !name.ends_with("bypass"))
        || ends_with_any(&name, &["apikey", "secretaccesskey", "accountkey", "chapsecret"])
        || ["secretkey", "clientsecret", "adminkey", "userkey"].contains(&name.as_str())
}

/// Returns a key in lower case, without the separators between its words.
fn normalize_key(key: &str) -> String {
    key.to_lowercase().replace(['_', '-', '.'], "")
}

fn ends_with_any(name: &str, words: &[&str]) -> bool {
    words.iter().any(|word| name.ends_with(word))
}

/// Whether a value is a path in a directory, such as the path of a token file.
fn is_path(value: &str) -> bool {
    value.trim_start_matches('.').strip_prefix('/').is_some_and(|rest| rest.contains('/'))
}

/// Whether a key looks like the name of a password, key or token.
pub(super) fn is_credential(key: &str) -> bool {
    let key = key.to_lowercase();
    ["pass", "pwd", "pin", "key", "secret", "token"].iter().any(|word| key.contains(word))
}

/// Whether a value is so short or so common that a message may contain it by chance.
fn may_appear_by_chance(value: &str) -> bool {
    value.chars().count() < 4 || ["true", "false"].contains(&value)
}

/// Replaces `word` with `***` wherever it is not a part of a longer word.
fn hide_word(text: &str, word: &str) -> String {
    let mut hidden = String::new();
    let mut copied = 0;
    for (start, _) in text.match_indices(word) {
        let end = start + word.len();
        if !text[..start].ends_with(char::is_alphanumeric)
            && !text[end..].starts_with(char::is_alphanumeric)
        {
            hidden += &text[copied..start];
            hidden += HIDDEN;
            copied = end;
        }
    }
    hidden + &text[copied..]
}

/// Returns the forms in which a driver may print a secret: unchanged, escaped by Rust, by JSON and
/// by Go's JSON encoder, percent-encoded, and in base64.
fn encodings(secret: &str) -> [String; 6] {
    let json = Value::from(secret).to_string();
    let json = json[1..json.len() - 1].to_owned();
    let go_json = json.replace('&', "\\u0026").replace('<', "\\u003c").replace('>', "\\u003e");
    let in_url = utf8_percent_encode(secret, ENCODED_IN_URLS).to_string();
    let debug = secret.escape_debug().to_string();
    [secret.to_owned(), debug, json, go_json, in_url, BASE64_STANDARD.encode(secret)]
}
