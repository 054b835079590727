//! Parses the mount options of a volume, and keeps their values out of error messages.
//!
//! Any value may be a secret, so messages show only the names of options.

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
    /// Whether the whole text is treated as secret, because it follows a password option. It may be
    /// the rest of a password that contains a comma.
    is_secret: bool,
}

impl MountOptions {
    /// Parses the `mountOptions` of a volume. Each entry may have several options, separated by
    /// commas. Fails if a quote is not closed.
    pub(crate) fn parse(entries: &[String]) -> Result<Self, Status> {
        let (mut items, mut entries) = (Vec::<MountOption>::new(), entries.iter());
        while let Some(entry) = entries.next() {
            let mut entry = entry.clone();
            // YAML splits `[context="a:b:c1,c2"]` at its comma.
            while has_open_quote(&entry)
                && split_options(&entry).last().is_some_and(|it| it.contains("context=\""))
                && let Some(rest) = entries.next()
            {
                entry = format!("{entry},{rest}");
            }
            let mut follows_secret = false;
            for text in split_options(&entry) {
                let is_secret = follows_secret && !is_flag(text);
                let mut item = MountOption { text: text.into(), is_secret };
                follows_secret |= item.secret().is_some();
                if !is_secret {
                    item.text = if follows_secret { text.trim_start() } else { text.trim() }.into();
                }
                items.push(item);
            }
            // `mount` would ignore all that follows, also our own `ro`.
            if let Some(last) = items.last().filter(|_| has_open_quote(&entry)) {
                let reason =
                    format!("mount option {} has a quote that is not closed", last.label());
                return Err(Status::invalid_argument(reason));
            }
        }
        Ok(Self(items))
    }

    /// Iterates over the options that are not empty.
    ///
    /// [`joined`](Self::joined) keeps the empty options, because SMB escapes a comma as `,,`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &MountOption> {
        self.0.iter().filter(|item| !item.text.is_empty())
    }

    /// Returns whether the list has an option with this name.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.iter().any(|item| item.name() == name)
    }

    /// Returns the mount flags that these options set and clear.
    pub(crate) fn flags(&self) -> FlagChanges {
        self.iter().fold(FlagChanges::default(), |flags, item| flags.with(&item.text))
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
        Self(self.0.iter().filter(|item| !is_dropped(item)).cloned().collect())
    }

    /// Joins the options with commas for `mount -o`. Overridden access time options are left out.
    pub(crate) fn joined(&self) -> String {
        let flags = self.flags();
        let texts = self.0.iter().map(|item| &*item.text);
        texts.filter(|text| !flags.overrides(text)).collect::<Vec<_>>().join(",")
    }

    /// Replaces the values of these options, and the given `secrets`, with `***` in the message of
    /// a tool.
    pub(crate) fn mask_secrets<'a>(
        &'a self,
        message: &str,
        secrets: impl Iterator<Item = &'a str>,
    ) -> String {
        let secrets = secrets.flat_map(|secret| secret.split(',').chain([secret]));
        let mut hidden: Vec<_> = secrets.filter(|it| it.len() >= MIN_MASKED_LENGTH).collect();
        for item in self.iter() {
            let value = item.value().filter(|value| value.len() >= MIN_MASKED_LENGTH);
            hidden.extend(item.secret().or(value).map(|value| value.trim_matches('"')));
        }
        // One secret may be a part of another.
        hidden.sort_by_key(|secret| usize::MAX - secret.len());
        let mut message = message.to_owned();
        for secret in hidden.into_iter().filter(|secret| !secret.trim().is_empty()) {
            // The message is on one line, and FUSE takes backslashes out.
            let secret = secret.split_whitespace().collect::<Vec<_>>().join(" ");
            for spelling in
                [secret.replace('\\', ""), secret].iter().rev().filter(|it| !it.is_empty())
            {
                message = message.replace(spelling, "***");
            }
        }
        // The value may be short, or the tool may have changed it.
        let named = self.iter().filter(|item| item.value().is_some() && !item.is_secret);
        named.fold(message, |message, item| mask_after(&message, &format!("{}=", item.name())))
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
    /// Only the first word is shown, because a typo such as `password:abc` puts the value into the
    /// name.
    pub(crate) fn label(&self) -> String {
        if self.is_secret {
            return "after a password".into();
        }
        let word = self.first_word();
        let rest = if word == self.name() { "" } else { "..." };
        format!("\"{word}{rest}\"")
    }

    /// Returns the secret part of the option, such as the value of `password=abc`. Returns `None`
    /// if the option does not look like a secret.
    fn secret(&self) -> Option<&str> {
        if self.is_secret {
            return Some(&self.text);
        }
        let word = self.first_word();
        let mut rest = self.text[word.len()..].chars();
        let is_named = SECRET_NAME_PARTS.iter().any(|part| word.to_lowercase().contains(part));
        rest.next().filter(|_| is_named).map(|_| rest.as_str())
    }

    /// Returns the start of the option, up to the first character that cannot be part of a name.
    fn first_word(&self) -> &str {
        let is_end = |c: char| !c.is_alphanumeric() && !"_-.".contains(c);
        self.text.split(is_end).next().unwrap_or_default()
    }
}

/// Returns the password and the query values of a share's address, because they may be secrets. An
/// example is `https://user:password@server/share?sig=abc`.
pub(crate) fn secrets_in(address: &str) -> impl Iterator<Item = &str> {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let password = rest.rsplit_once('@').and_then(|(user, _)| Some(user.split_once(':')?.1));
    let query = rest.split_once('?').map_or("", |(_, query)| query);
    password.into_iter().chain(query.split('&').map(|it| it.split_once('=').map_or(it, |it| it.1)))
}

/// Replaces the word after each occurrence of `prefix` in a message with `***`.
fn mask_after(message: &str, start: &str) -> String {
    let mut parts = message.split(start);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |masked, part| {
        let end = part.find([' ', ',', '\'']).unwrap_or(part.len());
        format!("{masked}{start}***{}", &part[end..])
    })
}

fn has_open_quote(options: &str) -> bool {
    options.matches('"').count() % 2 == 1
}

/// Splits mount options at each comma outside quotes, as in `context="a:b:c0,c1",noatime`.
fn split_options(options: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    options.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use std::iter;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn parse(entries: &[&str]) -> Result<MountOptions, Status> {
        MountOptions::parse(&entries.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn mount_options_with_spaces_quotes_and_conflicts_are_parsed_and_joined() {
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
    fn an_unclosed_quote_is_rejected_and_the_error_hides_the_option_value() {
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
    fn option_values_and_secrets_are_masked_in_error_messages() {
        let options = parse(&["vers=4,pass=x1,y z", "sas=\"long-one\",hardd"]).unwrap();
        let message = "status 4: vers=4 hardd; 'x1', 'y z', long-one, piece";
        assert_eq!(
            options.mask_secrets(message, ["other,piece"].into_iter()),
            "status 4: vers=*** hardd; '***', '***', ***, ***"
        );
    }

    #[test]
    fn a_password_is_masked_in_any_option_syntax_and_in_addresses() {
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
        fn an_appended_ro_stays_a_separate_option_after_any_accepted_options(entries in prop::collection::vec(r#"(context=)?[a",= é]{0,6}"#, 0..4)) {
            if let Ok(options) = MountOptions::parse(&entries) {
                let joined = options.with("ro").joined();
                prop_assert_eq!(split_options(&joined).last(), Some("ro"));
            }
        }

        #[test]
        fn no_part_of_a_password_appears_in_labels_or_error_messages(password in r#"[A-Z]{1,3}([,="/ ]{1,2}[A-Z]{1,3}){0,3}"#) {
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
