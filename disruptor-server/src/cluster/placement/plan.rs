//! Which servers get a pipeline's replicas. Nothing here does I/O.

use std::collections::{BTreeMap, BTreeSet};

pub(super) type Servers = BTreeSet<String>;

/// A pipeline whose definition has `replicas`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Placed {
    pub(super) replicas: usize,
    pub(super) servers: Servers,
}

/// How many replicas of placed pipelines each eligible server has.
struct Loads<'a>(BTreeMap<&'a String, usize>);

impl<'a> Loads<'a> {
    fn new(eligible: &'a Servers, all: &BTreeMap<String, Placed>) -> Self {
        let load = |server| all.values().filter(|it| it.servers.contains(server)).count();
        Self(eligible.iter().map(|server| (server, load(server))).collect())
    }

    /// Returns the server with the fewest replicas that isn't among `servers`, and its load.
    fn lightest_outside(&self, servers: &Servers) -> Option<(usize, &'a String)> {
        self.0.iter().filter(|(server, _)| !servers.contains(**server)).map(|(it, load)| (*load, *it)).min()
    }

    fn heaviest_among(&self, servers: &Servers) -> Option<(usize, &'a String)> {
        self.0.iter().filter(|(server, _)| servers.contains(**server)).map(|(it, load)| (*load, *it)).max()
    }

    fn add(&mut self, servers: &mut Servers, server: &'a String) {
        servers.insert(server.clone());
        *self.0.entry(server).or_default() += 1;
    }

    fn remove(&mut self, servers: &mut Servers, server: &'a String) {
        servers.remove(server);
        *self.0.entry(server).or_default() -= 1;
    }

    /// Adds or removes servers until the pipeline has its number of replicas, or is on all.
    fn fit(&mut self, Placed { replicas, servers }: &mut Placed) {
        while let Some((_, server)) = self.heaviest_among(servers).filter(|_| servers.len() > *replicas) {
            self.remove(servers, server);
        }
        while let Some((_, server)) = self.lightest_outside(servers).filter(|_| servers.len() < *replicas) {
            self.add(servers, server);
        }
    }
}

/// Returns the servers of a new pipeline, which include those that it has already.
pub(super) fn place(mut new: Placed, eligible: &Servers, others: &BTreeMap<String, Placed>) -> Servers {
    Loads::new(eligible, others).fit(&mut new);
    new.servers
}

/// Returns where each pipeline belongs. Only eligible servers have replicas then, and their numbers differ by
/// at most one.
pub(super) fn spread(all: &BTreeMap<String, Placed>, eligible: &Servers) -> BTreeMap<String, Placed> {
    let mut wanted = all.clone();
    wanted.values_mut().for_each(|it| it.servers.retain(|server| eligible.contains(server)));
    let mut loads = Loads::new(eligible, &wanted);
    // Finish the moves that have begun before any other counts on their old servers.
    wanted.values_mut().filter(|it| it.servers.len() > it.replicas).for_each(|it| loads.fit(it));
    wanted.values_mut().for_each(|it| loads.fit(it));
    loop {
        let moves = wanted.values_mut().filter_map(|it| {
            let (most, from) = loads.heaviest_among(&it.servers)?;
            let (least, to) = loads.lightest_outside(&it.servers)?;
            Some((most.saturating_sub(least), from, to, &mut it.servers))
        });
        // If two servers differ by only one replica, a move would just swap their counts.
        let Some((2.., from, to, servers)) = moves.max_by_key(|(gain, ..)| *gain) else { return wanted };
        loads.remove(servers, from);
        loads.add(servers, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(names: &str) -> Servers {
        names.chars().map(String::from).collect()
    }

    fn on(placements: &[&str]) -> BTreeMap<String, Placed> {
        let placed = |names| Placed { replicas: 3, servers: servers(names) };
        placements.iter().enumerate().map(|(index, names)| (format!("p{index}"), placed(names))).collect()
    }

    #[test]
    fn new_pipelines_go_to_the_servers_with_the_fewest_replicas() {
        let new = |own| Placed { replicas: 3, servers: servers(own) };
        assert_eq!(place(new(""), &servers("abcdef"), &on(&["abc"])), servers("def"));
        assert_eq!(place(new("a"), &servers("abcdef"), &on(&["abc"])), servers("ade"));
    }

    /// Each step begins a move or ends it, and plans again, as the command does.
    #[test]
    fn moves_end_with_even_loads_from_any_placement() {
        for seed in 0..300 {
            let mut random = fastrand::Rng::with_seed(seed);
            let pick = |random: &mut fastrand::Rng, count| {
                String::from_iter(random.choose_multiple("abcdefg".chars(), count))
            };
            let placements = Vec::from_iter((0..random.usize(1..12)).map(|_| {
                let count = random.usize(3..6);
                pick(&mut random, count)
            }));
            let mut all = on(&Vec::from_iter(placements.iter().map(String::as_str)));
            let count = random.usize(3..8);
            let eligible = servers(&pick(&mut random, count));
            for step in 0.. {
                assert!(step < 6 * all.len(), "seed {seed} keeps moving");
                let wanted = spread(&all, &eligible);
                let differing = all.iter_mut().filter(|(name, it)| wanted[*name] != **it);
                let Some((name, next)) = differing.min_by_key(|(_, it)| it.servers.len() <= it.replicas)
                else {
                    break;
                };
                let goal = &wanted[name].servers;
                next.servers =
                    if next.servers.is_superset(goal) { goal.clone() } else { &next.servers | goal };
            }
            assert!(all.values().all(|it| it.servers.len() == 3 && it.servers.is_subset(&eligible)));
            let loads = Loads::new(&eligible, &all).0;
            assert!(loads.values().max().unwrap() - loads.values().min().unwrap() <= 1, "seed {seed}");
        }
    }
}
