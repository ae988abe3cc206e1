//! The order path: one declared service, and the gate through which ingestion calls that service.

use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};

use disruptor_service::{BoxError, Context, Pending, State, disruptor};

use crate::matching::{Matching, Venue};
use crate::message::{Command, Market, Refusal, Reply};
use crate::risk;

/// The size of the log's ring, which limits the number of commands in flight.
pub const RING_SLOTS: usize = 1 << 15;
/// The number of commands that [`Gate::call_all`] sends together.
const BATCH_COMMANDS: usize = 2_048;
/// The version of the snapshot's format.
const SNAPSHOT_FORMAT: u8 = 1;

/// A slot of the order path's ring.
#[derive(Debug, Default)]
pub struct Slot {
    /// The journaled bytes.
    pub raw: Vec<u8>,
    /// The decoded command, or `None` if the bytes are not a command.
    pub command: Option<Command>,
    /// The verdict of the risk stage.
    pub refusal: Option<Refusal>,
    /// What the caller gets.
    pub reply: Reply,
}

disruptor! {
    /// The order path.
    pub struct Orders;
    event: Slot;
    input: raw: Vec<u8>;
    reply: reply: Reply;
    unmarshal(&raw, &mut command) = unmarshal;
    risk(&command, &mut refusal) = check;
    matching(&command, &refusal, &mut reply, context) { state: Matching } = execute;
    < journal -> unmarshal + risk + matching >
}

/// Bytes that aren't a command are refused. An error would stop the service, and every replay after it.
fn unmarshal(raw: &[u8], command: &mut Option<Command>) {
    *command = postcard::from_bytes(raw).ok();
}

fn check(command: &Option<Command>, refusal: &mut Option<Refusal>) {
    *refusal = command.as_ref().map_or(Some(Refusal::Malformed), |command| risk::check(command).err());
}

fn execute(
    matching: &mut Matching,
    command: &Option<Command>,
    refusal: &Option<Refusal>,
    reply: &mut Reply,
    context: &mut Context,
) {
    *reply = matching.execute(command.as_ref().unwrap_or(&Command::Nothing), *refusal, context);
}

impl State for Matching {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.push(SNAPSHOT_FORMAT);
        Ok(postcard::to_io(self, into).map(drop)?)
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        let bytes = bytes.strip_prefix(&[SNAPSHOT_FORMAT]).ok_or("the snapshot has an unknown format")?;
        *self = postcard::from_bytes(bytes)?;
        Ok(())
    }

    fn on_timer(&mut self, id: u64, context: &mut Context) {
        self.place_part(id, context);
    }
}

impl Venue for Context {
    #[inline]
    fn time(&self) -> u64 {
        self.time_nanos() / 1_000_000
    }

    fn emit(&mut self, output: &Market) {
        Context::emit(self, output);
    }

    fn set_timer(&mut self, id: u64, due: u64) {
        Context::set_timer(self, id, UNIX_EPOCH + Duration::from_millis(due));
    }
}

/// Encodes commands, and submits them to the order path. Each thread needs its own gate.
#[derive(Clone, Debug)]
pub struct Gate {
    orders: OrdersService,
    /// Buffers that are reused, so that encoding a command doesn't allocate.
    encoded: Vec<Vec<u8>>,
}

impl Gate {
    /// Creates a gate for this service.
    #[must_use]
    pub fn new(orders: OrdersService) -> Self {
        Self { orders, encoded: Vec::new() }
    }

    /// Submits a command, and returns its reply once the command is durable and executed.
    ///
    /// # Errors
    /// Returns an error if the order path doesn't reply. The command may still have been executed.
    pub fn call(&mut self, command: &Command) -> Result<Reply, BoxError> {
        Ok(self.orders.call(&postcard::to_stdvec(command)?)?.value)
    }

    /// Submits a batch of commands without waiting for their replies.
    ///
    /// # Errors
    /// Returns an error if the order path accepts no commands.
    pub fn send(&mut self, commands: &[Command]) -> Result<Pending<Vec<Reply>>, BoxError> {
        self.encoded.resize_with(self.encoded.len().max(commands.len()), Vec::new);
        for (bytes, command) in self.encoded.iter_mut().zip(commands) {
            bytes.clear();
            *bytes = postcard::to_extend(command, std::mem::take(bytes))?;
        }
        Ok(self.orders.send_batch(&self.encoded[..commands.len()])?)
    }

    /// Submits commands with several batches in flight, and waits for all replies. Returns the number of
    /// commands that were refused.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call).
    pub fn call_all(&mut self, commands: &[Command]) -> Result<usize, BoxError> {
        let refused = |pending: Pending<Vec<Reply>>| -> Result<usize, BoxError> {
            Ok(pending.wait()?.value.iter().filter(|reply| reply.refusal.is_some()).count())
        };
        let (mut in_flight, mut count) = (VecDeque::new(), 0);
        for batch in commands.chunks(BATCH_COMMANDS) {
            // The ring also needs room for the service's own entries.
            if (in_flight.len() + 1) * BATCH_COMMANDS >= RING_SLOTS {
                count += in_flight.pop_front().map_or(Ok(0), refused)?;
            }
            in_flight.push_back(self.send(batch)?);
        }
        Ok(count + in_flight.into_iter().map(refused).sum::<Result<usize, _>>()?)
    }
}
