//! The one sentence that says why the object store as a whole cannot be used: the address that was
//! tried, the cause, and the next step.
//!
//! It travels as the cause of other messages, so that `varve status` can name one outage once,
//! however many jobs it stops.

use std::time::Duration;

use types::Message;

/// Most characters that are quoted from a server or a library.
const QUOTE_CHARS_MAX: usize = 200;

/// Defines [`Cause`] with its codes, which are never renamed, and its words.
macro_rules! causes {
    ($($name:ident = $code:literal: $what:literal, $next_step:literal;)*) => {
        /// Why the object store cannot be used.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Cause {
            $(#[doc = $what] $name,)*
        }

        impl Cause {
            /// All of them.
            pub const ALL: &[Cause] = &[$(Cause::$name),*];

            /// Its word for programs.
            pub const fn code(self) -> &'static str {
                match self {
                    $(Cause::$name => $code,)*
                }
            }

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
    ConnectionRefused = "store-connection-refused": "the connection is refused",
        "check that the server is running, and that this is its address";
    UnknownHost = "store-unknown-host": "its host name cannot be resolved",
        "check the spelling of the address, and this machine's DNS";
    Tls = "store-tls": "the TLS handshake fails",
        "check that the server speaks HTTPS, and that this machine trusts its certificate \
         (SSL_CERT_FILE or AWS_CA_BUNDLE)";
    Timeout = "store-timeout": "it does not answer in time",
        "check the server's load, and the network to it";
    Network = "store-network": "the connection fails",
        "check the server, the network to it, and the proxy if one is set";
    NoCredentials = "store-no-credentials": "there are no credentials",
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give this machine a \
         role";
    CredentialsUnavailable = "store-credentials-unavailable": "credentials cannot be obtained",
        "set them, or check the profile, program or service that provides them";
    CredentialsRejected = "store-credentials-rejected": "it rejects the credentials",
        "correct or renew them, then start Varve again";
    Denied = "store-denied": "access is denied",
        "allow these credentials to get, put, list and delete objects there";
    NoBucket = "store-no-bucket": "there is no such bucket or container",
        "create it, or correct its name";
    WrongRegion = "store-wrong-region": "the bucket is in another region",
        "set AWS_REGION to the bucket's region";
    ClockSkew = "store-clock-skew": "this machine's clock differs too much from the server's",
        "set the clock, for example with NTP";
    Throttled = "store-throttled": "it throttles requests",
        "wait, or raise its limit on requests";
    Full = "store-full": "it is full",
        "make room there, or raise the quota";
    ServerError = "store-server-error": "the server reports an error",
        "wait, or see the server's log";
    NotS3 = "store-not-s3": "the answer is not that of an object store",
        "check the address and its port";
    NotAsked = "store-not-asked": "the pageserver has started during an outage",
        "it is restarted as soon as its node reaches the store";
    FolderGone = "store-folder-gone": "the folder is missing or empty",
        "mount it again, or put it back";
    Older = "store-older": "it is not mounted, or was emptied or restored from a copy",
        "bring the right one back; to continue with this one and without what is missing, delete \
         the file catalog.version in Varve's directory";
    FolderDenied = "store-folder-denied": "the folder's permissions do not allow it",
        "let Varve's user read and write there";
    FolderReadOnly = "store-folder-read-only": "its file system is read-only",
        "mount it for writing";
    FolderFailed = "store-folder-failed": "its file system reports an error",
        "check the disk and the mount";
}

impl Cause {
    /// The sentence for the store at `address`. `detail` is what the server or the system said, and
    /// may be empty.
    pub fn sentence(self, address: &str, detail: &str) -> Message {
        let (what, next_step) = self.words();
        let detail =
            if detail.is_empty() { String::new() } else { format!(" ({})", quote(detail)) };
        let message = format!("the object store {address} cannot be used: {what}{detail}");
        types::Cause { code: self.code().into(), message, hint: next_step.into() }.into()
    }

    /// The outage that `cause` stands for, if it is one.
    pub fn of(cause: &types::Cause) -> Option<Cause> {
        Cause::ALL.iter().copied().find(|own| own.code() == cause.code)
    }
}

/// The sentence for a store that has not answered for `waited`.
pub fn no_answer(address: &str, waited: Duration) -> Message {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sentence_is_one_line_and_has_its_own_code() {
        for cause in Cause::ALL {
            let sentence = cause.sentence("s3://b/p at http://host:9000", "a; b\n\u{1b}é.");
            assert!(sentence.contains("(a; b é)"), "{sentence}");
            assert_eq!(Cause::of(&sentence.cause.unwrap()), Some(*cause));
        }
    }

    #[test]
    fn a_server_cannot_make_the_sentence_long() {
        assert!(Cause::ServerError.sentence("s3://b", &"é".repeat(1 << 20)).chars().count() < 400);
    }
}
