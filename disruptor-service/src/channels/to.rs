//! Lets a stateful stage send messages to another service.

use std::fmt;
use std::marker::PhantomData;

use disruptor_journal::EncodeBuffer;

use crate::base::declaration::{Declaration, InputType, Target};
use crate::base::partition::hash_stored;
use crate::handler::context::Context;
use crate::stored::codec::encode_input;

/// A type to which a stage can send: the alias that [`disruptor!`](crate::disruptor) defines for a service.
#[diagnostic::on_unimplemented(
    message = "`{Self}` isn't a service, so a stage can't send to it",
    note = "for the declaration `struct Wallet;`, write `To<WalletService>`"
)]
pub trait Receiver: 'static {
    /// The service's declaration. Its input is the type of the messages: see [`Input`](crate::Input).
    type Declaration: Declaration;
}

type InputOf<S> = <<S as Receiver>::Declaration as Declaration>::Input;

/// A stateful stage's channel to the service `S`. The stage lists it as `wallet: To<WalletService>`, where
/// `wallet` is the name under which the program runs that service.
pub struct To<S> {
    target: &'static str,
    buffer: EncodeBuffer,
    /// The messages of the current call, one after another, and where each one ends.
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// Why one of them can't be sent.
    error: Option<String>,
    receiver: PhantomData<fn() -> S>,
}

impl<S: Receiver> To<S> {
    /// Sends a message, which the receiver handles like a call: exactly once, after the earlier messages of
    /// this service, and only if the current call is committed. This method never waits, and the receiver's
    /// reply is dropped.
    ///
    /// A message that can't be encoded or is too large fails the stage, like an [output](Context::emit) that
    /// can't be stored.
    pub fn send(&mut self, message: &InputOf<S>) {
        // Only buffer the message, or the first error. `pass_on` takes them after the handler has returned.
        match encode_input::<S::Declaration>(&mut self.buffer, message) {
            Ok(bytes) => {
                self.bytes.extend_from_slice(bytes);
                self.ends.push(self.bytes.len());
            }
            Err(error) => _ = self.error.get_or_insert(error),
        }
    }
}

impl<S> To<S> {
    /// Moves the buffered messages to the results of the current call, and fails the stage if one of them
    /// couldn't be encoded. The generated code calls this each time the stage's handler returns.
    #[doc(hidden)]
    #[inline]
    pub fn pass_on(&mut self, context: &mut Context) {
        let mut start = 0;
        for end in self.ends.drain(..) {
            context.send_to_service(self.target, Ok(&self.bytes[start..end]));
            start = end;
        }
        self.bytes.clear();
        if let Some(error) = self.error.take() {
            context.send_to_service(self.target, Err(error));
        }
    }
}

/// Gives the generated code the receiver `S` of a channel. A declaration writes only the type `To<S>`.
pub trait Sender {
    /// The receiver.
    type Service;
}

impl<S> Sender for To<S> {
    type Service = S;
}

/// Describes a channel's receiver: its `name` and its input type. `T` is the channel's declared type,
/// `To<S>`, so `T::Service` is the receiver `S`.
#[must_use]
pub const fn target<T: Sender<Service: Receiver>>(name: &'static str) -> Target {
    Target {
        name,
        input: InputType::of::<<T::Service as Receiver>::Declaration>,
        hash: hash_stored::<<T::Service as Receiver>::Declaration>,
    }
}

/// Creates one worker's sending end of a channel. `T` is the channel's declared type, `To<S>`, and `target`
/// is the receiver's name.
#[must_use]
pub fn sender<T: Sender>(target: &'static str) -> To<T::Service> {
    let buffer = EncodeBuffer::new();
    To { target, buffer, bytes: Vec::new(), ends: Vec::new(), error: None, receiver: PhantomData }
}

impl<S> fmt::Debug for To<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("To").field("target", &self.target).finish_non_exhaustive()
    }
}
