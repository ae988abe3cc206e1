//! Best rounds, medians and ratios.

use crate::figures::Reading;

/// The median, or `None` if there are no values.
pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        count if count % 2 == 1 => Some(values[middle]),
        _ => Some((values[middle - 1] + values[middle]) / 2.0),
    }
}

/// The order of `count` contenders in a round. The starting contender advances by one each round.
pub(crate) fn rotated(count: usize, round: usize) -> impl Iterator<Item = usize> {
    (0..count).map(move |place| (place + round) % count)
}

/// The highest rate of all rounds. If every round timed out, this is the highest upper bound.
pub(crate) fn best(readings: &[Reading]) -> Option<Reading> {
    let highest = |pick: fn(&Reading) -> Option<f64>| readings.iter().filter_map(pick).max_by(f64::total_cmp);
    highest(Reading::rate).map(Reading::Rate).or_else(|| highest(Reading::bound).map(Reading::Below))
}

/// The better of two readings in each round, for peers that run with two wait strategies.
pub(crate) fn better(a: &[Reading], b: &[Reading]) -> Vec<Reading> {
    let rounds = a.len().max(b.len());
    let at = |readings: &[Reading], round: usize| readings.get(round).cloned().unwrap_or(Reading::Skipped);
    (0..rounds)
        .map(|round| {
            let both = [at(a, round), at(b, round)];
            best(&both).unwrap_or_else(|| both[0].clone())
        })
        .collect()
}

/// This project's throughput divided by a peer's, from rounds that ran together.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    /// The ratio of the best rounds.
    pub(crate) best: f64,
    /// The median of the rounds' ratios.
    pub(crate) median: f64,
    /// The peer timed out in all rounds, so the real ratio is higher than `best`.
    pub(crate) at_least: bool,
    /// The peer timed out in some rounds, so the real median may be higher than `median`.
    pub(crate) median_at_least: bool,
}

/// `None` if either side has no reading, or if this project timed out in every round.
pub(crate) fn ratio(own: &[Reading], peer: &[Reading]) -> Option<Ratio> {
    let (own_best, peer_best) = (best(own)?.rate()?, best(peer)?);
    // Compute each round's ratio, and note whether the peer timed out, in which case its rate is only an
    // upper bound. If this project timed out, its upper bound is used too, which overstates its rate in the
    // median.
    let rounds = own.iter().zip(peer).filter_map(|(own, peer)| {
        let ratio = own.rate().or(own.bound())? / peer.rate().or(peer.bound())?;
        Some((ratio, peer.rate().is_none()))
    });
    let rounds: Vec<(f64, bool)> = rounds.collect();
    let median = median(rounds.iter().map(|(ratio, _)| *ratio).collect())?;
    let peer_rate = peer_best.rate().or(peer_best.bound())?;
    Some(Ratio {
        best: own_best / peer_rate,
        median,
        at_least: peer_best.rate().is_none(),
        median_at_least: rounds.iter().any(|(ratio, bound)| *bound && *ratio <= median),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use Reading::{Below, Rate, Skipped, Wrong};

    #[test]
    fn median_is_the_middle_value() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![3.0]), Some(3.0));
        assert_eq!(median(vec![9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![4.0, 1.0, 2.0, 9.0]), Some(3.0));
    }

    #[test]
    fn each_round_starts_with_the_next_and_has_all() {
        let orders: Vec<Vec<usize>> = (0..4).map(|round| rotated(3, round).collect()).collect();
        assert_eq!(orders, [[0, 1, 2], [1, 2, 0], [2, 0, 1], [0, 1, 2]]);
        assert_eq!(rotated(0, 5).count(), 0);
    }

    #[test]
    fn bound_is_the_best_only_if_every_round_ran_out_of_time() {
        assert_eq!(best(&[Below(9.0), Rate(2.0), Rate(3.0)]), Some(Rate(3.0)));
        assert_eq!(best(&[Below(0.5), Below(0.4), Skipped]), Some(Below(0.5)));
        assert_eq!(best(&[Wrong("sum".to_owned()), Skipped]), None);
    }

    #[test]
    fn ratio_has_the_best_rounds_and_the_median() {
        let own = [Rate(10.0), Rate(30.0), Rate(20.0)];
        let peer = [Rate(10.0), Rate(5.0), Rate(10.0)];
        assert_eq!(
            ratio(&own, &peer),
            Some(Ratio { best: 3.0, median: 2.0, at_least: false, median_at_least: false })
        );
    }

    #[test]
    fn ratio_to_a_peer_out_of_time_is_a_bound() {
        let collapsed = [Below(0.5), Below(0.5), Skipped];
        let own = [Rate(10.0), Rate(30.0), Rate(20.0)];
        assert_eq!(
            ratio(&own, &collapsed),
            Some(Ratio { best: 60.0, median: 40.0, at_least: true, median_at_least: true })
        );
        // The peer times out in one of three rounds. In the first case, that round's ratio is 20 and isn't
        // the median. In the second case, it is 3 and is the median.
        for (bound, median, median_at_least) in [(1.5, 10.0, false), (10.0, 3.0, true)] {
            let sometimes = [Rate(1.0), Below(bound), Rate(20.0)];
            let expected = Ratio { best: 1.5, median, at_least: false, median_at_least };
            assert_eq!(ratio(&own, &sometimes), Some(expected));
        }
        assert_eq!(ratio(&collapsed, &own), None);
        assert_eq!(ratio(&own, &[]), None);
    }

    #[test]
    fn better_wait_of_each_round_counts() {
        let yielding = [Rate(1.0), Rate(5.0), Below(0.1)];
        let spinning = [Rate(2.0), Rate(4.0)];
        assert_eq!(better(&yielding, &spinning), [Rate(2.0), Rate(5.0), Below(0.1)]);
    }
}
