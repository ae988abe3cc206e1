//! Turns the simulated services into one instance for each partition, and finds the channels between those.

use super::replica::{Found, Place};
use super::world::Simulated;
use super::{Case, Counterexample, Fault, Random};
use crate::base::declaration::{HashStored, InputType, Target};
use crate::base::identity::Caller;
use crate::base::partition::Partition;
use crate::channels::{TargetPartitions, resolve};

/// A [`Simulation`](super::Simulation) with its types erased.
pub(super) trait Member {
    fn name(&self) -> &str;
    fn input(&self) -> InputType;
    fn targets(&self) -> &'static [Target];
    fn generate_own_steps(
        &mut self,
        random: &mut Random,
        seed: u64,
        steps: usize,
    ) -> Result<Case, Counterexample>;
    fn partitions(&self) -> Option<u32>;
    fn instance(&self, place: Place) -> Instance;
}

type Start = dyn Fn() -> Result<Box<dyn Simulated>, Found>;

/// A service, or one of its partitions.
pub(super) struct Instance {
    pub(super) name: String,
    pub(super) sender: Caller,
    partition: Option<Partition>,
    hash: HashStored,
    /// Each channel's name, and the index of its receiver.
    pub(super) channels: Vec<(String, usize)>,
    pub(super) start: Box<Start>,
}

impl Instance {
    pub(super) fn new(
        service: &str,
        partition: Option<Partition>,
        hash: HashStored,
        start: impl Fn() -> Result<Box<dyn Simulated>, Found> + 'static,
    ) -> Self {
        Self {
            name: name_of(service, partition),
            sender: Caller::sender(service, partition),
            partition,
            hash,
            channels: Vec::new(),
            start: Box::new(start),
        }
    }

    /// Returns the index of the instance that gets a call to this service. This one has the index `own`.
    pub(super) fn receiver_of(&self, input: &[u8], own: usize) -> Result<usize, Found> {
        let Some(Partition { index, count }) = self.partition else { return Ok(own) };
        let hash = (self.hash)(input)
            .map_err(|reason| Found(Fault::Encoding, format!("The service would refuse a call: {reason}")))?;
        Ok(own - index as usize + Partition::of(hash, count).index as usize)
    }
}

fn name_of(service: &str, partition: Option<Partition>) -> String {
    partition.map_or_else(|| service.to_owned(), |it| it.name(service))
}

fn partitions_of(member: &dyn Member) -> Vec<Option<Partition>> {
    member.partitions().map_or_else(|| vec![None], |count| Partition::all(count).map(Some).collect())
}

/// Returns the instances in the order of the members and their partitions.
pub(super) fn instances(members: &[&dyn Member]) -> Result<Vec<Instance>, Counterexample> {
    let fail = |description| Counterexample::new(Fault::Failure, description);
    let names: Vec<_> = members.iter().map(|member| member.name()).collect();
    let first_instance =
        |member: usize| members[..member].iter().map(|it| partitions_of(*it).len()).sum::<usize>();
    let mut all = Vec::new();
    for (index, member) in members.iter().enumerate() {
        let name = names[index];
        if names[..index].contains(&name) {
            return Err(fail(format!("Two services are `{name}`: call `named` on one.")));
        }
        let mut targets = TargetPartitions::new();
        let mut channels = Vec::new();
        for target in member.targets() {
            let receiver = match resolve(name, target, &names, |index| members[index].input()) {
                // The messages of a service that is simulated alone stay in its outboxes, except those
                // between its partitions.
                _ if members.len() == 1 && member.partitions().is_none() => continue,
                Err(_) if members.len() == 1 && (target.input)() != member.input() => continue,
                Err(reason) => return Err(fail(format!("The service {reason}, or call `named`."))),
                Ok(receiver) => receiver,
            };
            targets.extend(members[receiver].partitions().map(|count| (target.name().to_owned(), count)));
            let receivers = partitions_of(members[receiver]).into_iter().zip(first_instance(receiver)..);
            for channel in receivers.map(|(partition, index)| (name_of(target.name(), partition), index)) {
                // Several stages may send to one target.
                if !channels.contains(&channel) {
                    channels.push(channel);
                }
            }
        }
        for partition in partitions_of(*member) {
            let instance = member.instance(Place { partition, targets: targets.clone() });
            all.push(Instance { channels: channels.clone(), ..instance });
        }
    }
    Ok(all)
}
