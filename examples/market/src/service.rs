//! The order path: one declared service, and the gate through which ingestion calls that service.

use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};

use disruptor_service::{BoxError, Context, LocalSession, Pending, Session, SessionEvent, State, disruptor};

use crate::matching::{Matching, Venue};
use crate::message::packet::{Replies, marshal, unmarshal};
use crate::message::{Command, Filled, Market, Refusal, Reply};
use crate::risk;

/// The maximum number of commands in a packet. A full packet is about as large as an Ethernet frame.
pub const MAX_PACKET_COMMANDS: usize = 64;
/// [`Gate::call_all`] sends this many commands together, and keeps `MAX_BATCHES_IN_FLIGHT` such batches in
/// flight.
const BATCH_COMMANDS: usize = 2_048;
const MAX_BATCHES_IN_FLIGHT: usize = 30;
/// The version of the snapshot's format.
const SNAPSHOT_FORMAT: u8 = 1;
/// The same format, followed by the owners of orders. It is used only while a session owns an order, because
/// logs hold the hashes of their snapshots, and a replay must arrive at the same bytes.
const SNAPSHOT_FORMAT_WITH_OWNERS: u8 = 2;

/// A slot of the order path's ring.
#[derive(Debug, Default)]
pub struct Slot {
    /// The journaled bytes.
    pub packet: Vec<u8>,
    /// The decoded commands.
    pub commands: Vec<Command>,
    /// The risk stage's verdict on each command.
    pub refusals: Vec<Option<Refusal>>,
    /// What the caller gets.
    pub replies: Replies,
}

disruptor! {
    /// The order path.
    pub struct Orders;
    event: Slot;
    ring: 256;
    input: packet: Vec<u8>;
    reply: replies: Replies;
    unmarshal(&packet, &mut commands) = unmarshal;
    risk(&commands, &mut refusals) = check;
    matching(&commands, &refusals, &mut replies, context) { state: Matching } = execute;
    < journal -> unmarshal + risk + matching >
}

// Records the risk check's verdict on each command. `refusals` starts empty, because the service clears a
// slot's vectors before each call.
fn check(commands: &[Command], refusals: &mut Vec<Option<Refusal>>) {
    refusals.extend(commands.iter().map(|command| risk::check(command).err()));
}

fn execute(
    matching: &mut Matching,
    commands: &[Command],
    refusals: &[Option<Refusal>],
    replies: &mut Replies,
    context: &mut Context,
) {
    let session = context.session();
    for (command, refusal) in commands.iter().zip(refusals) {
        replies.0.push(matching.execute_in(session, command, *refusal, context));
    }
}

/// Cancels a session's orders, whether its client has left or the session has expired after a crash.
pub fn on_session(matching: &mut Matching, event: SessionEvent, context: &mut Context) {
    if let SessionEvent::Closed(session, _) = event {
        matching.close_session(session, context);
    }
}

impl State for Matching {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        match &self.accounts.owners {
            owners if owners.is_empty() => postcard::to_extend(&(SNAPSHOT_FORMAT, self), into)?,
            owners => postcard::to_extend(&(SNAPSHOT_FORMAT_WITH_OWNERS, self, owners), into)?,
        }
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        match bytes {
            [SNAPSHOT_FORMAT, bytes @ ..] => *self = postcard::from_bytes(bytes)?,
            [SNAPSHOT_FORMAT_WITH_OWNERS, bytes @ ..] => {
                (*self, self.accounts.owners) = postcard::from_bytes(bytes)?
            }
            _ => return Err("the snapshot has an unknown format".into()),
        }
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

    fn send_fill(&mut self, owner: Session, fill: &Filled) {
        self.send(owner, fill);
    }
}

/// Encodes commands, and submits them to the order path. Each thread needs its own gate.
#[derive(Clone, Debug)]
pub struct Gate {
    orders: OrdersService,
    packet_commands: usize,
    /// Buffers that are reused, so that encoding doesn't allocate.
    packets: Vec<Vec<u8>>,
}

impl Gate {
    /// Creates a gate for this service.
    #[must_use]
    pub fn new(orders: OrdersService) -> Self {
        Self { orders, packet_commands: MAX_PACKET_COMMANDS, packets: Vec::new() }
    }

    /// Makes the gate send each command in its own call, which shows the service's cost per call.
    #[must_use]
    pub fn without_packing(self) -> Self {
        Self { packet_commands: 1, ..self }
    }

    /// Opens a session, which gets the fills of its orders. Dropping it cancels those orders.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call), or if too many sessions are open.
    pub fn open_session(&self) -> Result<LocalSession<Orders<()>>, BoxError> {
        Ok(self.orders.open_session(None)?)
    }

    /// Submits a command, and returns its reply once the command is durable and executed.
    ///
    /// # Errors
    /// Returns an error if the order path doesn't reply. The command may still have been executed.
    pub fn call(&mut self, command: &Command) -> Result<Reply, BoxError> {
        Ok(self.send(std::slice::from_ref(command))?.wait()?.value[0].0[0])
    }

    /// Waits until the output stream has the outputs of every command that has been sent. The service
    /// publishes a call's outputs before it replies.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call).
    pub fn flush_outputs(&self) -> Result<(), BoxError> {
        Ok(self.orders.call(&Vec::new()).map(drop)?)
    }

    /// Submits commands without waiting for their replies. The gate never waits for a packet to fill up.
    ///
    /// # Errors
    /// Returns an error if the order path accepts no commands.
    pub fn send(&mut self, commands: &[Command]) -> Result<Pending<Vec<Replies>>, BoxError> {
        let count = commands.len().div_ceil(self.packet_commands);
        self.packets.resize_with(self.packets.len().max(count), Vec::new);
        for (packet, commands) in self.packets.iter_mut().zip(commands.chunks(self.packet_commands)) {
            packet.clear();
            commands.iter().for_each(|command| marshal(command, packet));
        }
        Ok(self.orders.send_batch(&self.packets[..count])?)
    }

    /// Submits commands with several batches in flight, and waits for all replies. Returns the number of
    /// commands that were refused.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call).
    pub fn call_all(&mut self, commands: &[Command]) -> Result<usize, BoxError> {
        let refused = |pending: Pending<Vec<Replies>>| -> Result<usize, BoxError> {
            let replies = pending.wait()?.value;
            Ok(replies.iter().flat_map(|replies| &replies.0).filter(|reply| reply.refusal.is_some()).count())
        };
        let (mut in_flight, mut count) = (VecDeque::new(), 0);
        for batch in commands.chunks(BATCH_COMMANDS) {
            if in_flight.len() == MAX_BATCHES_IN_FLIGHT {
                count += in_flight.pop_front().map_or(Ok(0), refused)?;
            }
            in_flight.push_back(self.send(batch)?);
        }
        Ok(count + in_flight.into_iter().map(refused).sum::<Result<usize, _>>()?)
    }
}
