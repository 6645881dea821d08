//! Finds the cause of an error, which may be the object store.

use types::{HasCause as _, Message};
use wire::http::ApiError;

/// The message of any error of the control plane, with the cause that some part of it knows.
pub fn message_of(error: &anyhow::Error) -> Message {
    let kinds = [ApiError::cause_in, bucket::BucketError::cause_in];
    Message { text: format!("{error:#}"), cause: kinds.iter().find_map(|find| find(&**error)) }
}

#[cfg(test)]
mod tests {
    use catalog::CatalogError;
    use wire::http::ErrorBody;

    use super::*;

    #[test]
    fn an_answer_has_the_hint_of_its_cause_or_else_of_its_code() {
        let mut error = ApiError::from(CatalogError::NoProject("shop".into()));
        assert_eq!(ErrorBody::from(error.clone()).hint.unwrap(), "'varve project list' shows all");

        let [code, message, hint] = ["store-full", "it is full", "make room"].map(String::from);
        error.cause = Some(Box::new(types::Cause { code, message, hint }));
        assert_eq!(ErrorBody::from(error).hint.unwrap(), "make room");
    }
}
