use proptest::collection::vec;
use proptest::prelude::*;

use super::check::check_message;
use super::*;

fn every_kind<'a>(number: u64, sequence: i64, name: &'a str, bytes: &'a [u8]) -> [Frame<'a>; 17] {
    [
        Frame::Hello {
            version: VERSION,
            client: u128::from(number) << 60,
            since: Some(sequence >> 1),
            silence_millis: number as u32,
            last_reply: Some(LastReply { number, sequence: sequence >> 1 }),
        },
        Frame::Call { number, input: bytes },
        Frame::Query { number, after: sequence, timeout_millis: number as u32, name, body: bytes },
        Frame::Ack { below: number },
        Frame::Welcome {
            version: VERSION,
            credit: number as u32,
            max_message_bytes: 7,
            sequence,
            types: bytes,
        },
        Frame::Reply(Outcome::reply(number, sequence, bytes)),
        Frame::Answer(Outcome::problem(number, 404, bytes)),
        Frame::Error { problem: bytes },
        Frame::Resume { session: Some(number / 2), received: number, time: 7 },
        Frame::Received { below: number },
        Frame::Leave,
        Frame::Cancel { number },
        Frame::Session { session: number, silence_millis: 9 },
        Frame::Message { number, sequence, time: 7, payload: bytes },
        Frame::Heartbeat { sequence },
        Frame::Closed { missed: None, reason: bytes },
        Frame::Unknown { kind: 200, fields: bytes },
    ]
}

fn encode(frames: &[Frame<'_>]) -> Vec<u8> {
    let mut message = Vec::new();
    frames.iter().for_each(|frame| frame.encode(&mut message));
    message
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn frames_read_back_and_a_cut_message_yields_only_its_whole_frames(
        (number, sequence, name) in (any::<u64>(), any::<i64>(), vec(any::<char>(), 0..4)),
        bytes in vec(any::<u8>(), 0..20),
    ) {
        let name = String::from_iter(name);
        let frames = every_kind(number, sequence, &name, &bytes);
        let message = encode(&frames);
        prop_assert_eq!(Frames::new(&message).collect::<Result<Vec<_>, _>>(), Ok(frames.to_vec()));
        for length in 0..message.len() {
            let whole: Vec<_> = Frames::new(&message[..length]).map_while(Result::ok).collect();
            let has_error = Frames::new(&message[..length]).any(|frame| frame.is_err());
            prop_assert!(frames.starts_with(&whole) && has_error == (encode(&whole).len() < length));
        }
    }
}

#[test]
fn the_bytes_are_those_of_the_reference() {
    let hello = Frame::Hello {
        version: 2,
        client: 2,
        since: None,
        silence_millis: 3,
        last_reply: Some(LastReply { number: 4, sequence: 5 }),
    };
    let query = Frame::Query { number: 1, after: -1, timeout_millis: 2, name: "n", body: b"5" };
    let welcome = Frame::Welcome { version: 1, credit: 2, max_message_bytes: 3, sequence: 4, types: b"[]" };
    let expected: [(_, &[u8]); 6] = [
        (
            hello,
            b"\x2f\0\0\0\x01\x02\0\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x80\
              \x03\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0",
        ),
        (Frame::Call { number: 1, input: b"5" }, b"\x0a\0\0\0\x02\x01\0\0\0\0\0\0\x005"),
        (query, b"\x19\0\0\0\x03\x01\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\x02\0\0\0\x01\0n5"),
        (Frame::Ack { below: 1 }, b"\x09\0\0\0\x04\x01\0\0\0\0\0\0\0"),
        (welcome, b"\x19\0\0\0\x81\x01\0\x02\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0\x02\0\0\0[]"),
        (
            Frame::Reply(Outcome::reply(1, 2, b"5")),
            b"\x14\0\0\0\x82\x01\0\0\0\0\0\0\0\xc8\0\x02\0\0\0\0\0\0\x005",
        ),
    ];
    for (frame, bytes) in expected {
        assert_eq!(encode(&[frame]), bytes, "{frame:?}");
    }
}

#[test]
fn a_payload_that_fails_leaves_the_message_unchanged() {
    let mut message = encode(&[Frame::Ack { below: 1 }]);
    let failed = Frame::Error { problem: b"" }.encode_with(&mut message, |into| {
        into.push(b'{');
        Err("no JSON")
    });
    assert_eq!((failed, message), (Err("no JSON"), encode(&[Frame::Ack { below: 1 }])));
}

#[test]
fn mutated_messages_are_rejected_or_read_back() {
    let frames = every_kind(7, 41, "best", b"{}");
    testkit::fuzz(&[encode(&frames), encode(&frames[2..3])], 50_000, check_message);
}

#[test]
fn a_hello_may_end_after_since() {
    let message = [&b"\x1b\0\0\0\x01\x02\0"[..], &7_u128.to_le_bytes(), &1_i64.to_le_bytes()].concat();
    let hello =
        Frame::Hello { version: 2, client: 7, since: Some(1), silence_millis: 2_000, last_reply: None };
    assert_eq!(Frames::new(&message).collect::<Vec<_>>(), [Ok(hello)]);
    check_message(&message);
}
