//! Chooses cores for the threads of a pipeline with `cores: auto`.

use super::machine::{Core, Machine};

/// The chosen cores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Choice {
    /// The core for each thread to pin. The list is shorter than the number of threads if there are too few
    /// cores.
    pub(crate) cores: Vec<usize>,
    /// The cores on which the unpinned threads may run. These are the free cores except the producer's, or
    /// all usable cores if no core is free. Isolated cores are excluded, because the scheduler doesn't
    /// balance threads across them.
    pub(crate) shared: Vec<usize>,
}

/// Chooses cores for this number of threads from the `usable` ones that aren't `taken`. The producer's core
/// stays free.
///
/// The order of preference is:
///
/// 1. a core that doesn't share a physical core with the producer;
/// 2. an isolated core;
/// 3. the first hardware thread of a core, before its siblings;
/// 4. the producer's NUMA node, then its last-level cache;
/// 5. by node, cache and number, so that consecutive stages are near each other.
pub(crate) fn choose(
    machine: &Machine,
    usable: &[usize],
    taken: &[usize],
    producer: Option<usize>,
    threads: usize,
) -> Choice {
    let at = producer.and_then(|core| machine.core(core));
    let free =
        |core: &&Core| usable.contains(&core.id) && !taken.contains(&core.id) && Some(core.id) != producer;
    let mut free: Vec<&Core> = machine.cores.iter().filter(free).collect();
    // Ranks a core by how many of its sibling hardware threads are already taken or would be chosen before
    // it.
    let before = |core: &Core| {
        let earlier =
            machine.cores.iter().filter(|other| other.physical == core.physical && other.id != core.id);
        earlier
            .filter(|other| taken.contains(&other.id) || (usable.contains(&other.id) && other.id < core.id))
            .count()
    };
    free.sort_by_key(|core| {
        let shares = |of: fn(&Core) -> usize| at.is_some_and(|at| of(at) == of(core));
        let far = |of: fn(&Core) -> usize| at.is_some_and(|at| of(at) != of(core));
        (
            shares(|core| core.physical),
            !core.isolated,
            before(core),
            far(|core| core.node),
            far(|core| core.cache),
            (core.node, core.cache, core.id),
        )
    });
    let cores: Vec<_> = free.into_iter().take(threads).map(|core| core.id).collect();
    let floating = |core: &&usize| machine.core(**core).is_some_and(|core| !core.isolated);
    let common: Vec<_> = usable.iter().filter(floating).copied().collect();
    let unused = |core: &&usize| !cores.contains(core) && !taken.contains(core) && Some(**core) != producer;
    let left: Vec<_> = common.iter().filter(unused).copied().collect();
    Choice { cores, shared: if left.is_empty() { common } else { left } }
}

/// Limits the `usable` cores to the number that a CPU quota allows. The result consists of the producer's
/// core, the `taken` cores, and the best of the remaining cores. Threads on more cores would exhaust the
/// quota early in each period, and the kernel would then throttle all of them.
pub(crate) fn within_quota(
    quota: usize,
    machine: &Machine,
    usable: &[usize],
    taken: &[usize],
    producer: Option<usize>,
) -> Vec<usize> {
    let in_use = |core: &&usize| taken.contains(core) || Some(**core) == producer;
    let mut within: Vec<_> = usable.iter().filter(in_use).copied().collect();
    let left = quota.saturating_sub(within.len());
    within.extend(choose(machine, usable, taken, producer, left).cores);
    within.sort_unstable();
    within
}

#[cfg(test)]
mod tests {
    use super::super::machine::tests::core;
    use super::*;

    fn machine(cores: impl IntoIterator<Item = Core>) -> Machine {
        Machine { cores: cores.into_iter().collect() }
    }

    /// Four cores with two hardware threads each: 0 and 4, 1 and 5, 2 and 6, 3 and 7.
    fn laptop() -> Machine {
        machine((0..8).map(|id| core(id, id % 4, 0, 0, false)))
    }

    fn all(machine: &Machine) -> Vec<usize> {
        machine.cores.iter().map(|core| core.id).collect()
    }

    #[test]
    fn siblings_are_chosen_last_and_the_producers_core_stays_free() {
        let laptop = laptop();
        let chosen = |producer, threads| choose(&laptop, &all(&laptop), &[], producer, threads).cores;
        assert_eq!(chosen(Some(0), 3), [1, 2, 3]);
        assert_eq!(
            chosen(Some(5), 8),
            [0, 2, 3, 4, 6, 7, 1],
            "the producer's sibling last, its own core never"
        );
        assert_eq!(chosen(None, 5), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn isolated_cores_are_chosen_first_and_never_shared() {
        let mut laptop = laptop();
        for id in [2, 3, 6, 7] {
            laptop.cores[id].isolated = true;
        }
        let chosen = choose(&laptop, &all(&laptop), &[], Some(0), 6);
        assert_eq!(chosen.cores, [2, 3, 6, 7, 1, 5]);
        assert_eq!(chosen.shared, [4], "isolated cores are not shared");
    }

    #[test]
    fn nodes_and_their_caches_are_filled_one_after_the_other() {
        // Two nodes, of which node 1 has two caches. No cores share hardware.
        let big = machine((0..12).map(|id| match id {
            0..4 => core(id, id, 0, 0, false),
            4..8 => core(id, id, 4, 1, false),
            _ => core(id, id, 8, 1, false),
        }));
        let chosen = |producer, threads| choose(&big, &all(&big), &[], producer, threads).cores;
        assert_eq!(chosen(Some(9), 9), [8, 10, 11, 4, 5, 6, 7, 0, 1]);
        assert_eq!(chosen(Some(1), 4), [0, 2, 3, 4]);
    }

    #[test]
    fn quota_limits_the_number_of_cores() {
        let laptop = laptop();
        let within =
            |quota, taken: &[usize], producer| within_quota(quota, &laptop, &all(&laptop), taken, producer);
        assert_eq!(within(3, &[], Some(5)), [0, 2, 5], "the producer's core is included");
        assert_eq!(within(3, &[7], Some(0)), [0, 1, 7]);
        assert_eq!(within(1, &[2, 3], Some(0)), [0, 2, 3], "taken cores stay");
        assert_eq!(within(1, &[], None), [0]);
        let chosen = choose(&laptop, &within(2, &[], Some(0)), &[], Some(0), 3);
        assert_eq!(
            chosen,
            Choice { cores: vec![1], shared: vec![0, 1] },
            "shared cores are within the quota"
        );
    }

    #[test]
    fn unusable_and_taken_cores_are_not_chosen() {
        let laptop = laptop();
        let chosen = choose(&laptop, &[0, 1, 2, 5], &[2], Some(0), 9);
        assert_eq!(chosen, Choice { cores: vec![1, 5], shared: vec![0, 1, 2, 5] });
        // A hardware thread whose sibling is taken ranks below an unused physical core.
        assert_eq!(choose(&laptop, &all(&laptop), &[1], Some(0), 3).cores, [2, 3, 5]);
        let alone = choose(&laptop, &[0], &[], Some(0), 2);
        assert_eq!(alone, Choice { cores: vec![], shared: vec![0] });
        assert_eq!(choose(&laptop, &[0], &[0], None, 2), Choice { cores: vec![], shared: vec![0] });
    }
}
