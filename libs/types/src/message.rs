//! Text for people that keeps its cause apart, so that no program has to read the text.

use std::error::Error;
use std::fmt::Display;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

/// What may lie behind many errors and problems at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// Stable word for programs.
    pub code: String,
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub hint: String,
}

/// The message of an error or a problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Message {
    /// All that people need to know, including the cause.
    pub text: String,
    /// The cause, if it is one that has a code.
    pub cause: Option<Box<Cause>>,
}

/// An error whose cause can be passed on.
pub trait HasCause: Display {
    /// See [`Message::cause`].
    fn known_cause(&self) -> Option<Box<Cause>>;

    /// A message with this error's cause, and with a `text` that quotes the error.
    fn explain(&self, text: String) -> Message {
        Message { text, cause: self.known_cause() }
    }

    /// This error's own text, with its cause.
    fn to_message(&self) -> Message {
        self.explain(self.to_string())
    }

    /// The cause of the first error of this type among `error` and its sources.
    fn cause_in(error: &(dyn Error + 'static)) -> Option<Box<Cause>>
    where
        Self: Error + Sized + 'static,
    {
        match error.downcast_ref::<Self>() {
            Some(own) => own.known_cause(),
            None => Self::cause_in(error.source()?),
        }
    }
}

impl HasCause for Message {
    fn known_cause(&self) -> Option<Box<Cause>> {
        self.cause.clone()
    }
}

impl Deref for Message {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl<Text: Into<String>> From<Text> for Message {
    fn from(text: Text) -> Message {
        Message { text: text.into(), cause: None }
    }
}

impl From<Cause> for Message {
    fn from(cause: Cause) -> Message {
        Message { text: format!("{}; {}", cause.message, cause.hint), cause: Some(cause.into()) }
    }
}
