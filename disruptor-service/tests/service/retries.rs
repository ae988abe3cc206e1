//! A retry is recognised by its value, whatever bytes the value was stored as.

use std::collections::{HashMap, HashSet};

use disruptor_engine::{IdempotencyKey, Message};
use disruptor_service::__private::Body;
use disruptor_service::{CallError, disruptor, stored_as_json};
use serde::{Deserialize, Serialize};
use testkit::within;

use crate::support::{Prepare, runtime, temporary};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Parcel {
    labels: HashMap<u8, u8>,
    sets: Vec<HashSet<u8>>,
    route: Vec<u8>,
}

stored_as_json!(Parcel);

#[derive(Default)]
struct Event {
    parcel: Parcel,
    stops: u64,
}

disruptor! {
    struct Post;
    event: Event;
    input: parcel: Parcel;
    reply: stops: u64;
    count(&parcel, &mut stops) = |parcel: &Parcel, stops: &mut u64| *stops = parcel.route.len() as u64;
    < journal -> count >
}

/// Each call builds new hash tables, which iterate in another order.
fn parcel(route: &[u8]) -> Parcel {
    let sets = vec![(0..20).collect(), (20..40).collect()];
    Parcel { labels: (0..20).zip(20..40).collect(), sets, route: route.to_vec() }
}

#[test]
fn maps_and_sets_may_change_their_order_but_lists_may_not() {
    within("retries", || {
        let scratch = temporary();
        let runtime = runtime();
        let mut first = None;
        for _ in 0..2 {
            let post = Post {}.service().started(&scratch);
            let request = || post.request().id("a");
            let in_flight = [(); 2].map(|()| request().send(&parcel(&[1, 2])).expect("sent"));
            let mut answers = Vec::from(in_flight.map(|pending| pending.wait()));
            answers.push(runtime.block_on(request().call_async(&parcel(&[1, 2]))));
            let first = first.get_or_insert_with(|| answers[0].clone().expect("a reply"));
            assert!(answers.iter().all(|answer| answer.as_ref() == Ok(first)), "{answers:?}");

            let mut swapped = parcel(&[1, 2]);
            swapped.sets.reverse();
            for other in [parcel(&[2, 1]), swapped] {
                let reused = Some(CallError::IdReused { sequence: first.sequence });
                assert_eq!(request().send(&other).err(), reused);
                assert_eq!(runtime.block_on(request().call_async(&other)).err(), reused);
            }
        }
    });
}

#[test]
fn the_hash_of_a_body_is_invisible_to_the_comparison_of_earlier_releases() {
    within("retries", || {
        let scratch = temporary();
        let runtime = runtime();
        let start = || Post {}.service().started(&scratch);
        let (post, input) = (start(), Parcel { route: vec![7], ..Parcel::default() });
        let answers = ["a", "a/1"].map(|id| {
            let sent = post.request().id(id).send_parsed(Body::new(b"{}", true), Ok(&input));
            (id, runtime.block_on(sent.expect("sent")).expect("a reply"))
        });
        // Without a stored hash, a body that this build rejects is compared with the payload.
        let unhashed = post.request().id("b").call(&input).expect("a reply");
        let retry = |body: &str| {
            let sent = post.request().id("b").send_parsed(Body::new(body.as_bytes(), true), Err("rejected"));
            runtime.block_on(sent.expect("the id is known"))
        };
        assert_eq!(retry(r#"{"route": [7], "labels": {}, "sets": []}"#), Ok(unhashed));
        assert_eq!(retry("{}"), Err(CallError::Invalid { reason: "rejected".to_owned() }));
        drop(post);

        // Those releases recognise a retry only by the log's own comparison.
        let (post, payload) = (start(), serde_json::to_vec(&input).expect("JSON"));
        let mut log = post.log().expect("attached").publisher();
        for (id, answer) in answers {
            let receipt = log.try_publish_once(IdempotencyKey::new(id), [Message::new(&payload)].into_iter());
            assert_eq!(receipt.map(|it| (it.is_new(), it.sequence())), Ok((false, answer.sequence)));
        }
    });
}
