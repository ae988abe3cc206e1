//! Replays events into a pipeline.

use disruptor_runtime::{BoxError, Publisher};

use super::Replay;
use crate::encode::Decode;
use crate::error::Error;

impl Replay {
    /// Decodes all events straight into the ring's slots and publishes them. Returns their number. A replay
    /// from [`resume`](crate::Journal::resume) waits until they have reached the journal's stage, or until
    /// that stage hasn't moved for a second.
    ///
    /// The events are marked, so that [`is_replayed`](disruptor_runtime::is_replayed) is true for them, and
    /// stages with the option `effect` don't get them.
    ///
    /// # Errors
    /// [`Error::Closed`] if the pipeline has ended. [`Error::Decode`] if an event can't be decoded, in which
    /// case it isn't published. [`Error::RingInUse`] if the ring is a shared ring that already had live
    /// events, or any events if the replay comes from [`resume`](crate::Journal::resume). All errors of
    /// [`next_event`](Self::next_event) are also possible. Events that were published before the error stay
    /// published.
    pub fn replay_into<P>(&mut self, producer: &mut P) -> Result<u64, Error>
    where
        P: Publisher<Event: Decode>,
    {
        self.replay_into_with(producer, Decode::decode)
    }

    /// Like [`replay_into`](Self::replay_into), with a function that overwrites an event with the stored
    /// bytes.
    ///
    /// # Errors
    /// The same as [`replay_into`](Self::replay_into).
    pub fn replay_into_with<P: Publisher>(
        &mut self,
        producer: &mut P,
        decode: impl FnMut(&mut P::Event, &[u8]) -> Result<(), BoxError>,
    ) -> Result<u64, Error> {
        self.handed.iter().for_each(|handed| handed.begin_placing());
        let published = self.publish_all(producer, decode);
        self.handed.iter().for_each(|handed| handed.end_placing());
        published
    }

    fn publish_all<P: Publisher>(
        &mut self,
        producer: &mut P,
        mut decode: impl FnMut(&mut P::Event, &[u8]) -> Result<(), BoxError>,
    ) -> Result<u64, Error> {
        let (handed, is_shared) = (self.handed.clone(), producer.is_shared());
        let mut published = 0;
        while let Some(event) = self.next_event()? {
            let sequence = event.sequence;
            let write = |into: &mut P::Event, slot| {
                let placed = handed.as_ref().filter(|handed| handed.belongs_at(sequence, slot));
                if is_shared && handed.is_some() && placed.is_none() {
                    return Err(Error::RingInUse);
                }
                decode(into, event.bytes).map_err(|source| Error::Decode { sequence, source })?;
                placed.inspect(|handed| handed.place(sequence));
                Ok(())
            };
            producer.publish_replayed(write, || Error::RingInUse)??;
            published += 1;
        }
        Ok(published)
    }
}
