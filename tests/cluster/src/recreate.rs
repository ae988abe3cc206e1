//! A second pipeline is repeatedly deleted and recreated. In the end, all nodes must have only its latest
//! incarnation.

use std::io;
use std::time::Duration;

use crate::chaos::wait;
use crate::check::{Event, Events};
use crate::client::{Answer, Client};
use crate::network::Host;
use crate::servers::Access;

const EVENTS: u32 = 5;

pub(crate) struct Recreated {
    client: Client,
    /// How many times the pipeline has been created. Its events use this number as their client ID.
    round: u16,
}

impl Recreated {
    pub(crate) fn new(access: &Access) -> Self {
        Self { client: Client::new(access, Duration::from_secs(20)).of("scratch"), round: 0 }
    }

    /// Deletes the pipeline through one node, recreates it through the same node, and publishes new events.
    pub(crate) fn again(&mut self, node: usize) -> io::Result<()> {
        self.round += 1;
        wait("the second pipeline to be deleted", || self.client.delete(node))?;
        wait("the second pipeline to be created", || self.client.declare(node, "quorum", "all"))?;
        for number in 0..EVENTS {
            let (key, mut to) = (format!("{}-{number}", self.round), node);
            let body = format!(r#"{{"client": {}, "number": {number}}}"#, self.round);
            wait("an event of the second pipeline", || match self.client.try_publish(to, &key, &body) {
                Answer::Acknowledged(_) => Ok(()),
                other => {
                    to = if let Answer::Redirected(leader) = other { leader } else { node };
                    Err(format!("{other:?}"))
                }
            })?;
        }
        Ok(())
    }

    /// Waits until every node has exactly the events of the latest incarnation.
    pub(crate) fn check(&self) -> io::Result<()> {
        let expected: Events =
            (0..EVENTS).map(|number| (number.into(), Event { client: self.round, number })).collect();
        wait("all nodes to have the second pipeline", || {
            for (node, host) in Host::NODES.into_iter().enumerate() {
                let mut events = Events::new();
                self.client.read(node, 0, false, &mut events).map_err(|error| format!("{host}: {error}"))?;
                if events != expected {
                    return Err(format!("{host} has {events:?} in round {}", self.round));
                }
            }
            Ok(())
        })
    }
}
