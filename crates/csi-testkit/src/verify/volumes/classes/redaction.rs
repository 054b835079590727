//! Finds secrets in the driver's error messages and log lines, and removes them.

use std::cmp::Reverse;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

const HIDDEN: &str = "***";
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
        let credentials = value.lines().filter_map(credential_in_line);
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

/// Returns each encoding of the credentials among the secrets that no text contains by chance.
///
/// Secrets also contain user names and addresses, which drivers log on purpose.
pub(super) fn telltales<'a>(
    secrets: impl Iterator<Item = (&'a String, &'a String)>,
    is_public: impl Fn(&str) -> bool,
) -> Vec<String> {
    let credentials = secrets.flat_map(|(key, value)| {
        let whole_value = is_credential(key).then(|| value.trim());
        value.lines().filter_map(credential_in_line).chain(whole_value)
    });
    credentials
        .filter(|value| is_distinctive(value) && !is_public(value))
        .flat_map(encodings)
        .collect()
}

/// Whether a value is unlike the words and numbers in a log, such as `admin` and `123456`.
fn is_distinctive(value: &str) -> bool {
    let has_letter = value.contains(char::is_alphabetic);
    let has_other = value.contains(|character: char| !character.is_alphabetic());
    value.chars().count() >= if has_letter && has_other { 7 } else { 14 }
}

/// Returns the value of a line such as `password = "x"`, if its key looks like a credential.
fn credential_in_line(line: &str) -> Option<&str> {
    let (key, value) = line.split_once(['=', ':'])?;
    is_credential(key).then(|| value.trim().trim_matches(['"', '\'', ',']))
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
