//! The one sentence that says why the object store as a whole cannot be used: the address that was
//! tried, the cause, and the next step.
//!
//! Errors travel between processes as text, inside other messages. [`find`] gets the sentence out
//! again, so that `varve status` can name one outage once, however many jobs it stops.

use std::time::Duration;

const BEGINNING: &str = "the object store ";
const VERB: &str = " cannot be used: ";
/// Most characters that are quoted from a server or a library.
const QUOTE_CHARS_MAX: usize = 200;

/// Defines [`Cause`] with its words, so that [`find`] knows every sentence that can be written.
macro_rules! causes {
    ($($name:ident: $what:literal, $next_step:literal;)*) => {
        /// Why the object store cannot be used.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Cause {
            $(#[doc = $what] $name,)*
        }

        impl Cause {
            /// All of them.
            pub const ALL: &[Cause] = &[$(Cause::$name),*];

            /// What happened, and what to do about it.
            const fn words(self) -> (&'static str, &'static str) {
                match self {
                    $(Cause::$name => ($what, $next_step),)*
                }
            }
        }
    };
}

causes! {
    ConnectionRefused: "the connection is refused",
        "check that the server is running, and that this is its address";
    UnknownHost: "its host name cannot be resolved",
        "check the spelling of the address, and this machine's DNS";
    Tls: "the TLS handshake fails",
        "check that the server speaks HTTPS, and that this machine trusts its certificate \
         (SSL_CERT_FILE)";
    Timeout: "it does not answer in time",
        "check the server's load, and the network to it";
    Network: "the connection fails",
        "check the server, the network to it, and the proxy if one is set";
    NoCredentials: "there are no credentials",
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give this machine a \
         role";
    CredentialsUnavailable: "credentials cannot be obtained",
        "check the profile, program or service that provides them";
    CredentialsRejected: "it rejects the credentials",
        "correct or renew them, then start Varve again";
    Denied: "access is denied",
        "allow these credentials to get, put, list and delete objects there";
    NoBucket: "there is no such bucket",
        "create the bucket, or correct its name";
    WrongRegion: "the bucket is in another region",
        "set AWS_REGION to the bucket's region";
    ClockSkew: "this machine's clock differs too much from the server's",
        "set the clock, for example with NTP";
    Throttled: "it throttles requests",
        "wait, or raise its limit on requests";
    Full: "it is full",
        "make room there, or raise the quota";
    ServerError: "the server reports an error",
        "wait, or see the server's log";
    NotS3: "the answer is not that of an S3 server",
        "check the address and its port";
    NotAsked: "the pageserver has started during an outage",
        "it is restarted as soon as its node reaches the store";
    FolderGone: "the folder is missing or empty",
        "mount it again, or put it back";
    Older: "it is not mounted, or was emptied or restored from a copy",
        "bring the right one back; to continue with this one and without what is missing, delete \
         the file catalog.version in Varve's directory";
    FolderDenied: "the folder's permissions do not allow it",
        "let Varve's user read and write there";
    FolderReadOnly: "its file system is read-only",
        "mount it for writing";
    FolderFailed: "its file system reports an error",
        "check the disk and the mount";
}

impl Cause {
    /// The sentence for the store at `address`. `detail` is what the server or the system said, and
    /// may be empty.
    pub fn sentence(self, address: &str, detail: &str) -> String {
        let (what, next_step) = self.words();
        let detail =
            if detail.is_empty() { String::new() } else { format!(" ({})", quote(detail)) };
        format!("{BEGINNING}{address}{VERB}{what}{detail}; {next_step}")
    }
}

/// The sentence for a store that has not answered for `waited`.
pub fn no_answer(address: &str, waited: Duration) -> String {
    Cause::Timeout.sentence(address, &format!("waited {} s", waited.as_secs()))
}

/// Reduces text from a server or a library to one line of bounded length.
pub(crate) fn quote(text: &str) -> String {
    let words: Vec<&str> = text
        .split(|letter: char| letter.is_whitespace() || letter.is_control())
        .filter(|word| !word.is_empty())
        .collect();
    let line = words.join(" ");
    match line.char_indices().nth(QUOTE_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line.trim_end_matches('.').to_owned(),
    }
}

/// The first sentence of [`Cause::sentence`] inside `text`, with its cause.
pub fn find(text: &str) -> Option<(Cause, &str)> {
    text.match_indices(VERB).find_map(|(verb_at, _)| {
        let start = text[..verb_at].rfind(BEGINNING)?;
        let rest = &text[verb_at + VERB.len()..];
        let cause = *Cause::ALL.iter().find(|cause| rest.starts_with(cause.words().0))?;

        let next_step = cause.words().1;
        let end = verb_at + VERB.len() + rest.find(next_step)? + next_step.len();
        Some((cause, &text[start..end]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sentence_is_found_inside_other_messages() {
        for cause in Cause::ALL {
            let sentence = cause.sentence("s3://b/p at http://host:9000", "a; b\n\u{1b}é.");
            assert!(sentence.contains("(a; b é)"), "{sentence}");
            let message = format!(
                "x cannot be used: the object store does not keep it ({sentence}): commits go on"
            );
            assert_eq!(find(&message), Some((*cause, sentence.as_str())));
        }

        assert_eq!(
            find(
                "the object store has lost 'a', and the list of nodes cannot be used: it is \
                 damaged"
            ),
            None
        );
    }

    #[test]
    fn a_server_cannot_make_the_sentence_long() {
        assert!(Cause::ServerError.sentence("s3://b", &"é".repeat(1 << 20)).chars().count() < 400);
    }
}
