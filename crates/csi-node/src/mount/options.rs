//! The mount options of a volume. Their values may be secrets, so only names are ever shown.

use rustix::mount::MountFlags;
use tonic::Status;

use crate::kernel::mount_flags::{FlagChanges, is_flag};

/// An option with one of these in its name has a secret.
const SECRET_NAME_PARTS: [&str; 5] = ["pass", "secret", "token", "key", "cred"];

/// A shorter value, as in `vers=4`, is also a part of other words and numbers.
const MIN_MASKED_LENGTH: usize = 4;

/// Mount options in their order. Of two that contradict each other, the later one counts.
#[derive(Clone, Default)]
pub(crate) struct MountOptions(Vec<MountOption>);

/// One option, such as `noatime` or `commit=30`.
#[derive(Clone)]
pub(crate) struct MountOption {
    text: String,
    /// Whether it may be what follows a comma in a password.
    is_secret: bool,
}

impl MountOptions {
    /// Each entry may have several options, with commas between them.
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

    /// Empty options are left out here, but not for `mount`: SMB writes a comma as `,,`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &MountOption> {
        self.0.iter().filter(|item| !item.text.is_empty())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.iter().any(|item| item.name() == name)
    }

    pub(crate) fn flags(&self) -> FlagChanges {
        self.iter().fold(FlagChanges::default(), |flags, item| flags.with(&item.text))
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.flags().sets(MountFlags::RDONLY)
    }

    pub(crate) fn with(mut self, option: &str) -> Self {
        self.0.push(MountOption { text: option.into(), is_secret: false });
        self
    }

    pub(crate) fn followed_by(mut self, others: &Self) -> Self {
        self.0.extend_from_slice(&others.0);
        self
    }

    pub(crate) fn without(&self, is_dropped: impl Fn(&MountOption) -> bool) -> Self {
        Self(self.0.iter().filter(|item| !is_dropped(item)).cloned().collect())
    }

    /// The argument of `mount -o`.
    pub(crate) fn joined(&self) -> String {
        let flags = self.flags();
        let texts = self.0.iter().map(|item| &*item.text);
        texts.filter(|text| !flags.overrides(text)).collect::<Vec<_>>().join(",")
    }

    /// Takes the values of these options, and other secrets, out of what a tool has printed.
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
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn name(&self) -> &str {
        self.text.split_once('=').map_or(&self.text, |(name, _)| name)
    }

    pub(crate) fn value(&self) -> Option<&str> {
        self.text.split_once('=').map(|(_, value)| value)
    }

    pub(crate) fn is_flag(&self) -> bool {
        is_flag(&self.text)
    }

    /// What an error calls it. A typing error such as `password:abc` has the value in the name.
    pub(crate) fn label(&self) -> String {
        if self.is_secret {
            return "after a password".into();
        }
        let word = self.first_word();
        let rest = if word == self.name() { "" } else { "..." };
        format!("\"{word}{rest}\"")
    }

    /// The part that is probably a secret, by the option's name.
    fn secret(&self) -> Option<&str> {
        if self.is_secret {
            return Some(&self.text);
        }
        let word = self.first_word();
        let mut rest = self.text[word.len()..].chars();
        let is_named = SECRET_NAME_PARTS.iter().any(|part| word.to_lowercase().contains(part));
        rest.next().filter(|_| is_named).map(|_| rest.as_str())
    }

    fn first_word(&self) -> &str {
        let is_end = |c: char| !c.is_alphanumeric() && !"_-.".contains(c);
        self.text.split(is_end).next().unwrap_or_default()
    }
}

/// The parts of an address that may be secrets, as in `https://user:password@server/share?sig=abc`.
pub(crate) fn secrets_in(address: &str) -> impl Iterator<Item = &str> {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let password = rest.rsplit_once('@').and_then(|(user, _)| Some(user.split_once(':')?.1));
    let query = rest.split_once('?').map_or("", |(_, query)| query);
    password.into_iter().chain(query.split('&').map(|it| it.split_once('=').map_or(it, |it| it.1)))
}

/// Replaces the word after each `start`.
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

/// Splits at commas, except in quotes: `context="a:b:c0,c1",noatime`.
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
