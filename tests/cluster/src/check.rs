//! Compares the clients' acks against the events that the nodes have at the end.

use std::collections::BTreeMap;
use std::fmt;

/// An event, identified by the client that published it and by that client's counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Event {
    pub(crate) client: u16,
    pub(crate) number: u32,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {} of client {}", self.number, self.client)
    }
}

/// The events of one request, with consecutive numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) first: Event,
    pub(crate) count: u32,
    /// The sequence of the last event, if the request was acknowledged. Without an ack, the events may or may
    /// not have been stored.
    pub(crate) told: Option<u64>,
}

/// Events with their sequences, in the order in which they were read.
pub(crate) type Events = Vec<(u64, Event)>;

/// Everything that clients and readers observed.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Each client's requests, in the order sent.
    pub(crate) requests: Vec<Vec<Request>>,
    /// The events that each reader saw during the run, with the name of the node it read from.
    pub(crate) seen: Vec<(String, Events)>,
    /// Each node's events at the end of the run.
    pub(crate) nodes: Vec<(String, Events)>,
}

/// The rules, in the order in which reports list them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    /// Every acknowledged event exists.
    NothingLost,
    /// Every event exists once.
    NothingDoubled,
    /// Every event has the sequence that was acknowledged to its client.
    SequencesHold,
    /// The acknowledged events of a client are in the order in which it published them.
    OrderHolds,
    /// All nodes have the same events.
    NodesAgree,
    /// Every event that a reader saw still exists, so readers never saw uncommitted events of a deposed
    /// leader.
    NothingTakenBack,
    /// Every event was sent by a client, and sequences increase.
    NothingInvented,
}

/// The violated rules. Each rule has a count of violations and the first few examples.
#[derive(Debug, Default)]
pub(crate) struct Report(BTreeMap<Rule, (u64, Vec<String>)>);

impl Report {
    fn add(&mut self, rule: Rule, text: impl FnOnce() -> String) {
        let (count, examples) = self.0.entry(rule).or_default();
        *count += 1;
        if examples.len() < 5 {
            examples.push(text());
        }
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (rule, (count, examples)) in &self.0 {
            writeln!(f, "{rule:?} is broken {count} times:")?;
            examples.iter().try_for_each(|example| writeln!(f, "  {example}"))?;
        }
        Ok(())
    }
}

/// The sequences of each client's events, indexed by event number.
type Places = Vec<Vec<Option<u64>>>;

impl History {
    pub(crate) fn check(&self) -> Report {
        let mut report = Report::default();
        let Some(((name, events), others)) = self.nodes.split_first() else { return report };
        let places = self.places(name, events, &mut report);
        self.check_requests(&places, &mut report);
        for (other, theirs) in others {
            if let Some(index) =
                (0..events.len().max(theirs.len())).find(|i| events.get(*i) != theirs.get(*i))
            {
                let show = |events: &Events| {
                    events
                        .get(index)
                        .map_or("nothing".to_owned(), |(sequence, event)| format!("{event} at {sequence}"))
                };
                report.add(Rule::NodesAgree, || {
                    format!("{name} has {} where {other} has {}", show(events), show(theirs))
                });
            }
        }
        for (node, seen) in &self.seen {
            for (sequence, event) in seen {
                let now =
                    events.binary_search_by_key(sequence, |(sequence, _)| *sequence).map(|i| events[i].1);
                if now != Ok(*event) {
                    report.add(Rule::NothingTakenBack, || {
                        let now = now.map_or("nothing".to_owned(), |event| event.to_string());
                        format!("a reader of {node} saw {event} at {sequence}, where there is {now} now")
                    });
                }
            }
        }
        report
    }

    fn places(&self, name: &str, events: &Events, report: &mut Report) -> Places {
        let sent = |requests: &Vec<Request>| {
            let end = requests.iter().map(|request| request.first.number + request.count).max();
            vec![None; end.unwrap_or(0) as usize]
        };
        let mut places: Places = self.requests.iter().map(sent).collect();
        let mut before = None;
        for (sequence, event) in events {
            let place = places.get_mut(usize::from(event.client));
            match place.and_then(|client| client.get_mut(event.number as usize)) {
                None => report.add(Rule::NothingInvented, || format!("nobody sent {event}, at {sequence}")),
                Some(Some(first)) => report
                    .add(Rule::NothingDoubled, || format!("{name} has {event} at {first} and at {sequence}")),
                Some(place) => *place = Some(*sequence),
            }
            if before >= Some(*sequence) {
                report.add(Rule::NothingInvented, || format!("{name} has {sequence} after {before:?}"));
            }
            before = Some(*sequence);
        }
        places
    }

    fn check_requests(&self, places: &Places, report: &mut Report) {
        for (requests, places) in self.requests.iter().zip(places) {
            let mut before = None;
            let acknowledged = requests.iter().filter_map(|request| Some((request, request.told?)));
            for (request, told) in acknowledged {
                for index in 0..request.count {
                    let event = Event { number: request.first.number + index, ..request.first };
                    let Some(sequence) = places[event.number as usize] else {
                        report.add(Rule::NothingLost, || {
                            format!("{event} is lost; its request was acknowledged as {told}")
                        });
                        continue;
                    };
                    if index + 1 == request.count && sequence != told {
                        report.add(Rule::SequencesHold, || {
                            format!("{event} was acknowledged as {told}, and is at {sequence}")
                        });
                    }
                    if before > Some(sequence) {
                        report.add(Rule::OrderHolds, || {
                            format!("{event} is at {sequence}, and an earlier one at {}", before.unwrap_or(0))
                        });
                    }
                    before = before.max(Some(sequence));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(client: u16, number: u32) -> Event {
        Event { client, number }
    }

    /// A valid history with two clients. The first client published events 0, 1 and 2 in one request. The
    /// second client got no response for its event 1.
    fn right() -> History {
        let request = |client, number, count, told| Request { first: event(client, number), count, told };
        let events =
            vec![(0, event(1, 0)), (1, event(0, 0)), (2, event(0, 1)), (3, event(0, 2)), (4, event(1, 2))];
        History {
            requests: vec![
                vec![request(0, 0, 3, Some(3))],
                vec![request(1, 0, 1, Some(0)), request(1, 1, 1, None), request(1, 2, 1, Some(4))],
            ],
            seen: vec![("a".to_owned(), events[1..3].to_vec())],
            nodes: ["a", "b", "c"].map(|name| (name.to_owned(), events.clone())).into(),
        }
    }

    /// Applies a change to a valid history, and returns the rules that the result violates.
    fn broken(change: impl FnOnce(&mut History)) -> Vec<Rule> {
        let mut history = right();
        change(&mut history);
        history.check().0.into_keys().collect()
    }

    fn on_all_nodes(history: &mut History, change: impl Fn(&mut Events)) {
        history.nodes.iter_mut().for_each(|(_, events)| change(events));
    }

    #[test]
    fn right_history_breaks_no_rule() {
        assert_eq!(broken(|_| ()), []);
    }

    #[test]
    fn event_without_an_answer_may_exist_once_at_any_place() {
        assert_eq!(broken(|history| on_all_nodes(history, |events| events.push((5, event(1, 1))))), []);
    }

    #[test]
    fn lost_event_is_found() {
        let lost = broken(|history| on_all_nodes(history, |events| events.truncate(4)));
        assert_eq!(lost, [Rule::NothingLost]);
    }

    #[test]
    fn doubled_event_is_found_with_and_without_an_answer() {
        for number in [1, 2] {
            let doubled = broken(|history| {
                on_all_nodes(history, |events| events.extend([(5, event(1, number)), (6, event(1, number))]));
            });
            assert_eq!(doubled, [Rule::NothingDoubled], "{number}");
        }
    }

    #[test]
    fn event_at_another_sequence_is_found() {
        let moved = broken(|history| on_all_nodes(history, |events| events[4].0 = 7));
        assert_eq!(moved, [Rule::SequencesHold]);
    }

    #[test]
    fn events_of_a_client_out_of_order_are_found() {
        let swapped = broken(|history| {
            on_all_nodes(history, |events| (events[0].1, events[4].1) = (events[4].1, events[0].1));
            (history.requests[1][0].told, history.requests[1][2].told) = (Some(4), Some(0));
        });
        assert_eq!(swapped, [Rule::OrderHolds]);
    }

    #[test]
    fn node_with_other_events_is_found_if_one_differs_and_if_the_last_is_missing() {
        assert_eq!(broken(|history| history.nodes[1].1[0].1 = event(1, 1)), [Rule::NodesAgree]);
        assert_eq!(broken(|history| history.nodes[2].1.truncate(4)), [Rule::NodesAgree]);
    }

    #[test]
    fn event_of_a_fenced_leader_that_a_reader_saw_is_found() {
        // This event was never acknowledged, so its loss can only be detected because a reader saw it.
        let taken_back = broken(|history| history.seen[0].1.push((5, event(1, 1))));
        assert_eq!(taken_back, [Rule::NothingTakenBack]);
    }

    #[test]
    fn event_that_nobody_sent_and_a_sequence_that_goes_back_are_found() {
        let invented = broken(|history| on_all_nodes(history, |events| events.push((5, event(1, 3)))));
        assert_eq!(invented, [Rule::NothingInvented]);
        let back = broken(|history| on_all_nodes(history, |events| events.push((4, event(1, 1)))));
        assert_eq!(back, [Rule::NothingInvented]);
    }
}
