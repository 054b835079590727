//! Parses the mount options of a volume, and keeps their values out of error messages.
//!
//! Any value may be a secret, so messages show only the names of options.

use std::cmp::Reverse;

use rustix::mount::MountFlags;
use tonic::Status;

use crate::kernel::mount_flags::{FlagChanges, is_flag};

/// The words that mark a mount option as secret if its name contains one of them.
const SECRET_NAME_PARTS: [&str; 5] = ["pass", "secret", "token", "key", "cred"];

/// The minimum length at which an option value is masked wherever it appears in a message.
///
/// A shorter value, such as the 4 in `vers=4`, also occurs inside unrelated words and numbers.
const MIN_MASKED_LENGTH: usize = 4;

/// An ordered list of mount options. If two options conflict, the later option wins.
#[derive(Clone, Default)]
pub(crate) struct MountOptions(Vec<MountOption>);

/// One mount option, such as `noatime` or `commit=30`.
#[derive(Clone)]
pub(crate) struct MountOption {
    text: String,
    /// Whether this whole mount option is treated as secret, because it comes after a password
    /// option. It may really be the rest of a password that contains a comma.
    is_secret: bool,
}

impl MountOptions {
    /// Parses the `mountOptions` of a volume. Each entry may have several options, separated by
    /// commas. Fails if a quote is not closed.
    pub(crate) fn parse(entries: &[String]) -> Result<Self, Status> {
        let mut options = Vec::new();
        let mut entries = entries.iter();
        while let Some(entry) = entries.next() {
            let mut entry = entry.clone();
            // YAML splits `[context="a:b:c1,c2"]` at its comma, so the parts are joined again.
            while has_open_quote(&entry)
                && split_options(&entry).last().is_some_and(|text| text.contains("context=\""))
                && let Some(next_entry) = entries.next()
            {
                entry = format!("{entry},{next_entry}");
            }
            options.extend(parse_entry(&entry));
            // `mount` would ignore everything after an open quote, including the service's `ro`.
            if has_open_quote(&entry)
                && let Some(last) = options.last()
            {
                let reason =
                    format!("mount option {} has a quote that is not closed", last.label());
                return Err(Status::invalid_argument(reason));
            }
        }
        Ok(Self(options))
    }

    /// Iterates over the options that are not empty.
    ///
    /// An empty option comes from two commas in a row. [`joined`](Self::joined) keeps such options,
    /// because SMB writes a comma in a password as `,,`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &MountOption> {
        self.0.iter().filter(|option| !option.text.is_empty())
    }

    /// Returns whether the list has an option with this name.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.iter().any(|option| option.name() == name)
    }

    /// Returns the mount flags that these options set and clear.
    pub(crate) fn flags(&self) -> FlagChanges {
        self.iter().fold(FlagChanges::default(), |flags, option| flags.with(&option.text))
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.flags().sets(MountFlags::RDONLY)
    }

    /// Appends one option, which overrides earlier options that conflict with it.
    pub(crate) fn with(mut self, option: &str) -> Self {
        self.0.push(MountOption { text: option.into(), is_secret: false });
        self
    }

    /// Appends the options of another list.
    pub(crate) fn followed_by(mut self, others: &Self) -> Self {
        self.0.extend_from_slice(&others.0);
        self
    }

    /// Returns a copy of the list without the options for which `is_dropped` returns true.
    pub(crate) fn without(&self, is_dropped: impl Fn(&MountOption) -> bool) -> Self {
        Self(self.0.iter().filter(|option| !is_dropped(option)).cloned().collect())
    }

    /// Joins the options with commas for `mount -o`. Overridden access time options are left out.
    pub(crate) fn joined(&self) -> String {
        let flags = self.flags();
        let texts = self.0.iter().map(MountOption::text);
        texts.filter(|text| !flags.overrides(text)).collect::<Vec<_>>().join(",")
    }

    /// Returns `message`, the error text of a `mount` command, with the values of all mount options
    /// in `self` and the given `secrets` replaced by `***`.
    pub(crate) fn mask_secrets<'a>(
        &'a self,
        message: &str,
        secrets: impl Iterator<Item = &'a str>,
    ) -> String {
        let mut message = message.to_owned();
        for secret in self.texts_to_mask(secrets) {
            // The message has been joined into one line, and FUSE removes backslashes.
            let on_one_line = secret.split_whitespace().collect::<Vec<_>>().join(" ");
            let without_backslashes = on_one_line.replace('\\', "");
            for spelling in [on_one_line, without_backslashes] {
                if !spelling.is_empty() {
                    message = message.replace(&spelling, "***");
                }
            }
        }
        // A value may be too short for the search above, or the tool may have changed the value.
        for option in self.iter() {
            if option.value().is_some() && !option.is_secret {
                message = mask_after(&message, &format!("{}=", option.name()));
            }
        }
        message
    }

    /// Returns the secrets and option values that a message must not contain, longest first.
    fn texts_to_mask<'a>(&'a self, secrets: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
        let mut texts: Vec<_> = secrets
            .flat_map(|secret| secret.split(',').chain([secret]))
            .filter(|text| text.len() >= MIN_MASKED_LENGTH)
            .collect();
        for option in self.iter() {
            let long_value = option.value().filter(|value| value.len() >= MIN_MASKED_LENGTH);
            if let Some(text) = option.secret().or(long_value) {
                texts.push(text.trim_matches('"'));
            }
        }
        // One secret may be a part of a longer secret.
        texts.sort_by_key(|text| Reverse(text.len()));
        texts
    }
}

impl MountOption {
    /// Returns the whole option, such as `commit=30`.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the text before the first `=`, or the whole option if it has no value.
    pub(crate) fn name(&self) -> &str {
        self.text.split_once('=').map_or(&self.text, |(name, _)| name)
    }

    pub(crate) fn value(&self) -> Option<&str> {
        self.text.split_once('=').map(|(_, value)| value)
    }

    /// Returns whether the option only sets or clears a mount flag, such as `ro` or `noexec`.
    pub(crate) fn is_flag(&self) -> bool {
        is_flag(&self.text)
    }

    /// Returns the quoted name of the option for an error message, without any secret.
    ///
    /// The result has only the name's first word, because a typo such as `password:abc` puts the
    /// value into the name.
    pub(crate) fn label(&self) -> String {
        if self.is_secret {
            return "after a password".into();
        }
        let word = self.first_word();
        let ellipsis = if word == self.name() { "" } else { "..." };
        format!("\"{word}{ellipsis}\"")
    }

    /// Returns the secret part of the option, such as the value of `password=abc`. Returns `None`
    /// if the option does not look like a secret.
    fn secret(&self) -> Option<&str> {
        if self.is_secret {
            return Some(&self.text);
        }
        let word = self.first_word();
        if !SECRET_NAME_PARTS.iter().any(|part| word.to_lowercase().contains(part)) {
            return None;
        }
        let mut rest = self.text[word.len()..].chars();
        let _separator = rest.next()?;
        Some(rest.as_str())
    }

    /// Returns the start of the option, up to the first character that cannot be part of a name.
    fn first_word(&self) -> &str {
        let is_separator =
            |character: char| !character.is_alphanumeric() && !"_-.".contains(character);
        self.text.split(is_separator).next().unwrap_or_default()
    }
}

/// Returns the password and the query values of a network share's address, because they may be
/// secrets. An example is `https://user:password@server/share?sig=abc`.
pub(crate) fn secrets_in(address: &str) -> impl Iterator<Item = &str> {
    let without_scheme = address.split_once("://").map_or(address, |(_, rest)| rest);
    let password = without_scheme
        .rsplit_once('@')
        .and_then(|(user_info, _)| user_info.split_once(':'))
        .map(|(_, password)| password);
    let query = without_scheme.split_once('?').map_or("", |(_, query)| query);
    let query_values = query
        .split('&')
        .map(|parameter| parameter.split_once('=').map_or(parameter, |(_, value)| value));
    password.into_iter().chain(query_values)
}

/// Splits one entry of `mountOptions` into options, and marks those that may be part of a password.
fn parse_entry(entry: &str) -> Vec<MountOption> {
    let mut options = Vec::new();
    let mut has_found_secret = false;
    for text in split_options(entry) {
        let is_secret = has_found_secret && !is_flag(text);
        let mut option = MountOption { text: text.into(), is_secret };
        has_found_secret |= option.secret().is_some();
        if !is_secret {
            // Spaces at the end of a password belong to the password.
            option.text = if has_found_secret { text.trim_start() } else { text.trim() }.into();
        }
        options.push(option);
    }
    options
}

/// Replaces the word after each occurrence of `prefix` in a message with `***`.
fn mask_after(message: &str, prefix: &str) -> String {
    let mut parts = message.split(prefix);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let word_end = part.find([' ', ',', '\'']).unwrap_or(part.len());
        masked = format!("{masked}{prefix}***{}", &part[word_end..]);
    }
    masked
}

fn has_open_quote(options: &str) -> bool {
    options.matches('"').count() % 2 == 1
}

/// Splits mount options at each comma outside quotes, as in `context="a:b:c0,c1",noatime`.
fn split_options(options: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    options.split(move |character| {
        if character == '"' {
            is_quoted = !is_quoted;
        }
        character == ',' && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use std::iter;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn parse(entries: &[&str]) -> Result<MountOptions, Status> {
        MountOptions::parse(&entries.iter().map(|entry| (*entry).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn list_of_mount_options_is_normalized_into_one_comma_separated_string() {
        for (entries, joined, is_read_only) in [
            (&["noatime, nodev ", " ro"][..], "noatime,nodev,ro", true),
            (&["ro", "rw"], "ro,rw", false),
            (&["errors=remount-ro"], "errors=remount-ro", false),
            (&["noatime,strictatime"], "strictatime", false),
            (&["strictatime", "relatime"], "relatime", false),
            (&["context=\"a:b:c1", "c2\"", "ro"], "context=\"a:b:c1,c2\",ro", true),
            (&["password=a,, b ,ro"], "password=a,, b ,ro", true),
        ] {
            let options = parse(entries).unwrap();
            assert_eq!((&*options.joined(), options.is_read_only()), (joined, is_read_only));
        }
    }

    #[test]
    fn mount_option_with_an_unclosed_quote_is_rejected_without_showing_its_value_in_the_error() {
        for (entries, label) in [
            (&["context=\"a:b", "ro"][..], "\"context\""),
            (&["password=a\"b", "key=c\"d"], "\"password\""),
            (&["password:a\"b"], "\"password...\""),
            (&["password=a,b\"c"], "after a password"),
        ] {
            let expected = format!("mount option {label} has a quote that is not closed");
            assert_eq!(parse(entries).err().unwrap().message(), expected);
        }
    }

    #[test]
    fn mount_option_values_and_secrets_are_masked_in_error_messages() {
        let options = parse(&["vers=4,pass=x1,y z", "sas=\"long-one\",hardd"]).unwrap();
        let message = "status 4: vers=4 hardd; 'x1', 'y z', long-one, piece";
        assert_eq!(
            options.mask_secrets(message, ["other,piece"].into_iter()),
            "status 4: vers=*** hardd; '***', '***', ***, ***"
        );
    }

    #[test]
    fn passwords_in_mount_options_and_in_network_share_urls_are_masked_in_error_messages() {
        for (option, printed) in [
            (r"password=Top\Secret", "TopSecret"),
            (r"password=Top\101", "password=TopA"),
            ("password:TopSecret", "password:TopSecret"),
            ("--password TopSecret", "--password TopSecret"),
        ] {
            let masked = parse(&[option]).unwrap().mask_secrets(printed, iter::empty());
            assert!(!masked.contains("Top"), "{masked}");
        }
        for address in ["https://u:Top//1@host/x", "https://host/x?a=1&sig=Top1=", "u:Top1@host:/x"]
        {
            let masked = MountOptions::default().mask_secrets(address, secrets_in(address));
            assert!(!masked.contains("Top") && masked.contains("host"), "{masked}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn splitting_joined_mount_options_returns_the_original_options(
            options in prop::collection::vec(r#"[a-z]{1,5}(=[a-z]|="[a-z,:]*")?"#, 1..6),
        ) {
            let joined = options.join(",");
            prop_assert_eq!(split_options(&joined).collect::<Vec<_>>(), options);
        }

        #[test]
        fn appended_read_only_option_stays_a_separate_mount_option_even_if_earlier_options_have_quotes(entries in prop::collection::vec(r#"(context=)?[a",= é]{0,6}"#, 0..4)) {
            if let Ok(options) = MountOptions::parse(&entries) {
                let joined = options.with("ro").joined();
                prop_assert_eq!(split_options(&joined).last(), Some("ro"));
            }
        }

        #[test]
        fn no_part_of_a_password_in_a_mount_option_appears_in_error_messages(password in r#"[A-Z]{1,3}([,="/ ]{1,2}[A-Z]{1,3}){0,3}"#) {
            let shown = match MountOptions::parse(&[format!("password={password}")]) {
                Ok(options) => {
                    let labels: String = options.iter().map(MountOption::label).collect();
                    let printed = options.joined().split_whitespace().collect::<Vec<_>>().join(" ");
                    options.mask_secrets(&printed, iter::empty()) + &labels
                }
                Err(error) => error.message().to_owned(),
            };
            prop_assert!(!shown.contains(char::is_uppercase), "{shown}");
        }
    }
}
