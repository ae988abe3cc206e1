//! Which stages share a thread when there are fewer threads than stages.

use crate::bits::{Bits, Relation};
use crate::{Plan, StageId};

/// A declaration's constraints on threads. The per-stage lists have one entry for each stage.
#[derive(Clone, Debug, Default)]
pub struct Fusing {
    /// Pairs of stages that share a thread already, the second directly after the first: `a + b`.
    pub pairs: Vec<(StageId, StageId)>,
    /// For each stage, its number of workers if it is a shard, and 0 otherwise. A shard never shares a
    /// thread.
    pub workers: Vec<usize>,
    /// For each stage, whether it must be the first stage on its thread. That is the case if it has a
    /// thread-wide option, such as a CPU core.
    pub leads: Vec<bool>,
}

/// Fuses stages until they need at most `most` threads. Returns the stages of each thread, in the order in
/// which the thread runs them.
///
/// A thread runs its stages one after the other on each batch, and waits only for the upstream stages of its
/// first stage. A stage can therefore join a thread only if each of its own upstream stages either runs
/// earlier on that thread, or is upstream of the thread's first stage. Two threads must never wait on each
/// other, directly or indirectly.
///
/// The search first fuses two consecutive stages if no other stage runs in parallel with them, because that
/// costs no parallelism. Its next choice is to fuse a stage with one of its upstream stages. Only then does
/// it fuse stages that run in parallel. Among equally good options, it prefers the thread with the fewest
/// stages, and then the earliest stages. At a dead end it backtracks, up to a limit.
///
/// # Errors
/// If the stages don't fit into `most` threads, the error is the smallest number of threads that the search
/// found. That number is the true minimum, unless the search stopped at its limit.
///
/// # Panics
/// If a per-stage list is shorter than the plan.
pub fn fuse(plan: &Plan, fusing: &Fusing, most: usize) -> Result<Vec<Vec<StageId>>, usize> {
    let threads = unfused(plan, fusing);
    let mut search = Search { plan, fusing, most, fewest: usize::MAX, seen: Vec::new() };
    search.run(threads).ok_or(search.fewest)
}

/// The maximum number of states that the search visits. The search reaches this limit only if there are few
/// or no ways to fit the stages into `most` threads. For most graphs, it needs no backtracking even to fuse
/// all stages into one thread.
const MAX_STATES: usize = 1_000;

/// Inserts an item into a short, sorted list. This avoids the standard library's sorts, which would add
/// compile time for every user of the macro.
fn insert<T: PartialOrd>(sorted: &mut Vec<T>, item: T) {
    let place = sorted.partition_point(|known| *known < item);
    sorted.insert(place, item);
}

/// A search for a way to fuse stages. It tries the best step first, and backtracks at a dead end.
struct Search<'a> {
    plan: &'a Plan,
    fusing: &'a Fusing,
    most: usize,
    fewest: usize,
    /// The states that the search has visited, sorted. A state lists each thread as its first stage and the
    /// set of its stages.
    seen: Vec<Vec<(usize, Bits)>>,
}

impl Search<'_> {
    fn run(&mut self, threads: Vec<Vec<StageId>>) -> Option<Vec<Vec<StageId>>> {
        let mut state = Vec::new();
        for thread in &threads {
            insert(&mut state, (thread[0].index(), set(thread)));
        }
        let Err(place) = self.seen.binary_search(&state) else { return None };
        if self.seen.len() == MAX_STATES {
            return None;
        }
        self.seen.insert(place, state);
        let count = count(&threads, self.fusing);
        self.fewest = self.fewest.min(count);
        if count <= self.most {
            return Some(threads);
        }
        for (first, second) in self.steps(&threads) {
            let mut next = threads.clone();
            next[first].extend_from_slice(&threads[second]);
            next.remove(second);
            if let Some(found) = self.run(next) {
                return Some(found);
            }
        }
        None
    }

    /// Returns the pairs of threads that can be fused, the second after the first. The best pair comes first.
    fn steps(&self, threads: &[Vec<StageId>]) -> Vec<(usize, usize)> {
        let before = self.before(threads);
        let mut steps = Vec::new();
        for (first, front) in threads.iter().enumerate() {
            for (second, back) in threads.iter().enumerate() {
                // `front` must not depend on `back`, directly or indirectly. Each stage that `back` waits on
                // must be on `front`, or be upstream of the first stage of `front`.
                if first != second && !before.has(second, first) && self.can_follow(front, back) {
                    let loss = loss(self.plan, front, back);
                    insert(&mut steps, (loss, front.len() + back.len(), first, second));
                }
            }
        }
        let mut pairs = Vec::new();
        for (_, _, first, second) in steps {
            pairs.push((first, second));
        }
        pairs
    }

    /// Whether `back` can run after `front` on one thread. Each stage that `back` waits on must be on that
    /// thread, or be upstream of the first stage of `front`.
    fn can_follow(&self, front: &[StageId], back: &[StageId]) -> bool {
        let is_shard = |stage: StageId| self.fusing.workers[stage.index()] != 0;
        let head = front[0];
        if is_shard(head) || is_shard(back[0]) || self.fusing.leads[back[0].index()] {
            return false;
        }
        let there = set(front) | set(back);
        for stage in back {
            for upstream in self.plan.upstreams(*stage) {
                if !there.has(upstream.index()) && !self.plan.reaches(*upstream, head) {
                    return false;
                }
            }
        }
        true
    }

    /// Returns the transitive dependencies between the threads.
    fn before(&self, threads: &[Vec<StageId>]) -> Relation {
        let mut thread_of = vec![0; self.plan.order().len()];
        for (at, thread) in threads.iter().enumerate() {
            for stage in thread {
                thread_of[stage.index()] = at;
            }
        }
        let mut direct = Relation::empty(threads.len());
        for stage in self.plan.order() {
            let thread = thread_of[stage.index()];
            for upstream in self.plan.upstreams(*stage) {
                let other = thread_of[upstream.index()];
                if other != thread {
                    direct.insert(other, thread);
                }
            }
        }
        direct.closure()
    }
}

fn set(stages: &[StageId]) -> Bits {
    let mut set = Bits::default();
    for stage in stages {
        set.insert(stage.index());
    }
    set
}

/// Returns the number of threads, including each worker of a shard.
fn count(threads: &[Vec<StageId>], fusing: &Fusing) -> usize {
    let mut count = 0;
    for thread in threads {
        count += fusing.workers[thread[0].index()].max(1);
    }
    count
}

/// Returns the threads before automatic fusion. Each stage has its own thread, except for explicitly fused
/// pairs.
fn unfused(plan: &Plan, fusing: &Fusing) -> Vec<Vec<StageId>> {
    let mut threads: Vec<Vec<StageId>> = Vec::new();
    // In the plan's order, the first stage of a pair comes before the second.
    for stage in plan.order() {
        let mut place = None;
        for (first, second) in &fusing.pairs {
            if second == stage {
                place = threads.iter().position(|thread| thread.last() == Some(first));
            }
        }
        match place {
            Some(place) => threads[place].push(*stage),
            None => threads.push(vec![*stage]),
        }
    }
    threads
}

/// Returns how much parallelism the fusion of two threads costs: 0 for none, 1 for a little, 2 for more.
fn loss(plan: &Plan, front: &[StageId], back: &[StageId]) -> u8 {
    let (last, head) = (front[front.len() - 1], back[0]);
    let upstreams = plan.upstreams(head);
    if upstreams == [last] && plan.followers(last) == [head] {
        0
    } else if !upstreams.is_empty() && upstreams.iter().all(|upstream| front.contains(upstream)) {
        1
    } else {
        2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Graph, check, parse};

    /// Returns the threads as text, or the smallest number of threads as an error.
    fn threads(body: &str, most: usize, set: impl Fn(&Graph, &mut Fusing)) -> Result<String, usize> {
        let graph = parse(body).expect(body);
        let plan = check(&graph).expect(body);
        let stages = graph.stages().count();
        let mut fusing = Fusing { pairs: vec![], workers: vec![0; stages], leads: vec![false; stages] };
        set(&graph, &mut fusing);
        let threads = fuse(&plan, &fusing, most)?;
        sound(&plan, &threads);
        let names = |thread: &Vec<StageId>| {
            thread.iter().map(|stage| graph.name(*stage)).collect::<Vec<_>>().join("+")
        };
        Ok(threads.iter().map(names).collect::<Vec<_>>().join(" "))
    }

    fn plain(body: &str, most: usize) -> Result<String, usize> {
        threads(body, most, |_, _| {})
    }

    fn generator(mut seed: u64) -> impl FnMut(u64) -> u64 {
        move |below| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % below
        }
    }

    /// Returns chains that have each possible arrow with a chance of one in `odds`.
    fn random_body(stages: usize, odds: u64, random: &mut impl FnMut(u64) -> u64) -> String {
        let mut body = String::new();
        for stage in 0..stages {
            body += &format!("< s{stage} >");
            for earlier in (0..stage).filter(|_| random(odds) == 0) {
                body += &format!("< s{earlier} -> s{stage} >");
            }
        }
        body
    }

    /// Simulates how the runtime runs the threads. A thread proceeds when all upstream stages of its first
    /// stage are done. Every stage must run, and only after its upstream stages.
    fn sound(plan: &Plan, threads: &[Vec<StageId>]) {
        let mut through: Vec<StageId> = vec![];
        let mut left: Vec<_> = threads.to_vec();
        while !left.is_empty() {
            let ready =
                |thread: &Vec<StageId>| plan.upstreams(thread[0]).iter().all(|up| through.contains(up));
            let next = left.iter().position(ready).expect("no thread waits for ever");
            for stage in left.remove(next) {
                for upstream in plan.upstreams(stage) {
                    assert!(through.contains(upstream), "{stage:?} before {upstream:?} in {threads:?}");
                }
                through.push(stage);
            }
        }
    }

    #[test]
    fn rows_are_fused_first_and_evenly() {
        assert_eq!(plain("< a -> b -> c -> d >", 4).unwrap(), "a b c d");
        assert_eq!(plain("< a -> b -> c -> d >", 3).unwrap(), "a+b c d");
        assert_eq!(plain("< a -> b -> c -> d >", 2).unwrap(), "a+b c+d");
        assert_eq!(plain("< a -> b -> c -> d >", 1).unwrap(), "a+b+c+d");
        // Fusing `x` with `y` costs no parallelism. Fusing `a` with `b` would.
        assert_eq!(plain("< a -> (b, c) -> x -> y >", 4).unwrap(), "a b c x+y");
    }

    #[test]
    fn a_diamond_gives_up_one_side_and_then_the_other() {
        let diamond = "< a -> (b, c) -> d >";
        assert_eq!(plain(diamond, 3).unwrap(), "a+b c d");
        assert_eq!(plain(diamond, 2).unwrap(), "a+b+c d");
        assert_eq!(plain(diamond, 1).unwrap(), "a+b+c+d");
    }

    #[test]
    fn stages_side_by_side_share_a_thread_last() {
        assert_eq!(plain("< (a, b, c) >", 2).unwrap(), "a+b c");
        assert_eq!(plain("< (a, b, c) >", 1).unwrap(), "a+b+c");
        assert_eq!(plain("< (a, b) -> d > < b -> e >", 3).unwrap(), "a b+e d");
    }

    #[test]
    fn threads_never_wait_on_each_other() {
        // Fusing these stages as `a + b` and `d + c` would deadlock: `a` waits on `d`, and `c` waits on `b`,
        // so each thread would wait on the other.
        for most in 1..=4 {
            plain("< d -> a > < b -> c >", most).unwrap();
        }
        // On random graphs of eight stages, every thread count must be achievable. `sound` simulates each
        // result.
        let mut random = generator(7);
        for _ in 0..300 {
            let body = random_body(8, 4, &mut random);
            for most in 1..=8 {
                let threads = plain(&body, most).unwrap_or_else(|least| panic!("{most} of {body}: {least}"));
                assert_eq!(threads.split(' ').count(), most, "{body}");
            }
        }
    }

    /// Returns the smallest number of threads, after trying every way to assign the stages.
    fn fewest(plan: &Plan, fusing: &Fusing, at: usize, threads: &mut Vec<Vec<StageId>>) -> usize {
        let Some(stage) = plan.order().get(at).copied() else {
            return if runs(plan, fusing, threads) { count(threads, fusing) } else { usize::MAX };
        };
        threads.push(vec![stage]);
        let mut fewest = self::fewest(plan, fusing, at + 1, threads);
        threads.pop();
        for thread in 0..threads.len() {
            threads[thread].push(stage);
            fewest = fewest.min(self::fewest(plan, fusing, at + 1, threads));
            threads[thread].pop();
        }
        fewest
    }

    /// Whether this assignment can run. Each thread needs a stage that can run first, and every thread must
    /// finish.
    fn runs(plan: &Plan, fusing: &Fusing, threads: &[Vec<StageId>]) -> bool {
        let heads = |thread: &[StageId], head: StageId| {
            thread.iter().filter(|stage| **stage != head).all(|stage| {
                let fed = |up: &StageId| thread.contains(up) || plan.reaches(*up, head);
                fusing.workers[stage.index()] == 0
                    && fusing.workers[head.index()] == 0
                    && !fusing.leads[stage.index()]
                    && !plan.reaches(*stage, head)
                    && plan.upstreams(*stage).iter().all(fed)
            })
        };
        let mut left: Vec<_> = threads.to_vec();
        let mut through: Vec<StageId> = vec![];
        let ready = |through: &Vec<StageId>, thread: &Vec<StageId>| {
            let there = |up: &StageId| thread.contains(up) || through.contains(up);
            thread.iter().all(|stage| plan.upstreams(*stage).iter().all(there))
        };
        while let Some(next) = left.iter().position(|thread| ready(&through, thread)) {
            through.extend(left.remove(next));
        }
        left.is_empty() && threads.iter().all(|thread| thread.iter().any(|head| heads(thread, *head)))
    }

    #[test]
    fn there_is_no_way_to_fewer_threads_than_were_found() {
        let mut random = generator(11);
        for _ in 0..600 {
            let body = random_body(6, 3, &mut random);
            let graph = parse(&body).expect(&body);
            let plan = check(&graph).expect(&body);
            let workers = (0..6).map(|_| usize::from(random(5) == 0)).collect();
            let fusing = Fusing { pairs: vec![], workers, leads: (0..6).map(|_| random(4) == 0).collect() };
            let least = fuse(&plan, &fusing, 0).expect_err("no threads are none");
            assert_eq!(least, fewest(&plan, &fusing, 0, &mut vec![]), "{body} {fusing:?}");
            sound(&plan, &fuse(&plan, &fusing, least).expect("what was found"));
        }
    }

    #[test]
    fn the_search_of_a_large_graph_ends() {
        let mut body = String::new();
        for stage in 0..64 {
            body += &format!("< s{stage} >");
        }
        let two = threads(&body, 1, |_, fusing| (fusing.leads[9], fusing.leads[50]) = (true, true));
        assert_eq!(two, Err(2));
    }

    #[test]
    fn pairs_stay_together_and_shards_and_leaders_have_threads_of_their_own() {
        let id = |graph: &Graph, name: &str| graph.stage_named(name).unwrap();
        let fused = |graph: &Graph, fusing: &mut Fusing| {
            fusing.pairs = vec![(id(graph, "b"), id(graph, "c"))];
        };
        assert_eq!(threads("< a -> b -> c -> d >", 4, fused).unwrap(), "a b+c d");
        assert_eq!(threads("< a -> b -> c -> d >", 2, fused).unwrap(), "a+b+c d");

        let shard = |graph: &Graph, fusing: &mut Fusing| fusing.workers[id(graph, "b").index()] = 3;
        assert_eq!(threads("< a -> b -> c -> d >", 5, shard).unwrap(), "a b c+d");
        assert_eq!(threads("< a -> b -> c -> d >", 4, shard), Err(5));
        // The two stages that run in parallel with the shard can share a thread.
        assert_eq!(threads("< a -> (b, c) >", 4, shard).unwrap(), "a+c b");

        let leads = |graph: &Graph, fusing: &mut Fusing| fusing.leads[id(graph, "c").index()] = true;
        assert_eq!(threads("< a -> b -> c -> d >", 2, leads).unwrap(), "a+b c+d");
        assert_eq!(threads("< a -> b -> c -> d >", 1, leads), Err(2));
    }
}
