//! What a handler leaves behind: its response, or a call that waits for its reply.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use disruptor_engine::memory::{Reservation, Use};
use disruptor_service::CallError;
use tokio::time::{Sleep, sleep_until};

use super::failure::to_http_error;
use crate::app::App;
use crate::http::access::ClientAddress;
use crate::http::body::{FREE_BYTES, with_reservation};
use crate::http::target::Route;
use crate::services::{Responding, ServiceHost};

pub(in crate::http) enum Routed {
    Answered(Response),
    Called(Call),
    /// A call's reply that is too small to count against the memory budget.
    Replied(Vec<u8>),
}

/// A call that is in the log.
pub(in crate::http) struct Call {
    pub(super) service: Arc<ServiceHost>,
    pub(super) responding: Responding,
    pub(super) client_address: ClientAddress,
    pub(super) deadline: Instant,
    /// It keeps the body and the expected reply counted in the budget.
    pub(super) _memory: Option<Reservation>,
}

impl Routed {
    /// Is ready once this isn't `Called`. The calls of a connection share `timer`, because postponing a timer
    /// costs less than adding one.
    pub(in crate::http) fn poll(
        &mut self,
        app: &App,
        timer: &mut Option<Pin<Box<Sleep>>>,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        let Self::Called(Call { service, responding, client_address, deadline, .. }) = self else {
            return Poll::Ready(());
        };
        let replied = match responding.as_mut().poll(context) {
            Poll::Ready(replied) => replied,
            Poll::Pending => {
                let deadline = (*deadline).into();
                let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
                if timer.deadline() != deadline {
                    timer.as_mut().reset(deadline);
                }
                ready!(timer.as_mut().poll(context));
                Err(CallError::Timeout.into())
            }
        };
        *self = match replied {
            Ok(replied) if replied.text.len() <= FREE_BYTES => Self::Replied(replied.text),
            Ok(replied) => {
                let account = app.memory.account(&service.name).with_client(client_address.ip);
                let memory = account.charge(Use::Requests, replied.text.len());
                Self::Answered(json_response(replied.text, Some(memory)))
            }
            Err(error) => Self::Answered(to_http_error(service, Route::Call, error).into_response()),
        };
        Poll::Ready(())
    }

    pub(in crate::http) async fn response(mut self, app: &App) -> Response {
        let mut timer = None;
        poll_fn(|context| self.poll(app, &mut timer, context)).await;
        match self {
            Self::Answered(response) => response,
            Self::Replied(text) => json_response(text, None),
            Self::Called(_) => unreachable!("`poll` was ready"),
        }
    }
}

/// Returns a response that holds `memory` until the client has received it.
pub(super) fn json_response(text: Vec<u8>, memory: Option<Reservation>) -> Response {
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    match memory {
        Some(memory) => with_reservation(response.into_parts().0, text.into(), memory),
        None => response.map(|_| text.into()),
    }
}
