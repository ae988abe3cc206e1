//! What the function of a query takes.

use disruptor_service::Caller;
use serde::de::DeserializeOwned;

/// A query together with who has sent it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WithCaller<Q> {
    /// The same as [`Context::caller`](disruptor_service::Context::caller) for a call.
    pub caller: Option<Caller>,
    /// The request's JSON.
    pub query: Q,
}

/// What the function of a query can take: a type that implements `Deserialize`, or [`WithCaller`] of one.
pub trait QueryInput {
    /// The request's JSON.
    type Body: DeserializeOwned;

    #[doc(hidden)]
    fn new(body: Self::Body, caller: Option<&Caller>) -> Self;
}

impl<Q: DeserializeOwned> QueryInput for Q {
    type Body = Q;

    fn new(body: Q, _: Option<&Caller>) -> Self {
        body
    }
}

impl<Q: DeserializeOwned> QueryInput for WithCaller<Q> {
    type Body = Q;

    fn new(query: Q, caller: Option<&Caller>) -> Self {
        Self { caller: caller.cloned(), query }
    }
}
