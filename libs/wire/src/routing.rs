//! axum's `get`, `post` and so on, for a fraction of their compile time. Join several methods of
//! one path with `merge`.
//!
//! axum wraps each handler in a dozen generic types. For each of them the compiler generates code,
//! and proves again that all futures that the handler awaits, directly or not, are `Send`. These
//! functions give axum the same type for every handler.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter};
use futures::future::BoxFuture;

/// A route for `GET`, and with that for `HEAD`.
pub fn get<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    on(MethodFilter::GET, handler)
}

/// A route for `POST`.
pub fn post<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    on(MethodFilter::POST, handler)
}

/// A route for `PUT`.
pub fn put<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    on(MethodFilter::PUT, handler)
}

/// A route for `PATCH`.
pub fn patch<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    on(MethodFilter::PATCH, handler)
}

/// A route for `DELETE`.
pub fn delete<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    on(MethodFilter::DELETE, handler)
}

fn on<T: 'static, S: Clone + Send + Sync + 'static>(
    method: MethodFilter,
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    let call = move |request, state| -> Answer { Box::pin(handler.clone().call(request, state)) };
    axum::routing::on(method, AnyHandler(Arc::new(call)))
}

type Answer = BoxFuture<'static, Response>;

#[derive(Clone)]
struct AnyHandler<S>(Arc<dyn Fn(Request, S) -> Answer + Send + Sync>);

impl<S: Clone + 'static> Handler<(), S> for AnyHandler<S> {
    type Future = Answer;

    fn call(self, request: Request, state: S) -> Answer {
        (self.0)(request, state)
    }
}
