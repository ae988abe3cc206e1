//! What must hold for any bytes. `tests/fuzz/targets/wire.rs` shares this check.

use super::{Frame, Frames};

/// Checks that frames cover the message up to the first error, and that each reads back the same.
pub(super) fn check_message(message: &[u8]) {
    let mut frames = Frames::new(message);
    loop {
        let (start, resumed) = (frames.offset(), Frames::at(message, frames.offset()).next());
        let next = frames.next();
        assert_eq!(next, resumed);
        match next {
            None => return assert_eq!(start, message.len()),
            Some(Err(error)) => {
                assert!(error.offset() == start && !error.to_string().is_empty());
                return assert_eq!(frames.next(), None);
            }
            Some(Ok(frame)) => {
                let (original, mut encoded) = (&message[start..frames.offset()], Vec::new());
                frame.encode(&mut encoded);
                assert_eq!(Frames::new(&encoded).collect::<Vec<_>>(), [Ok(frame)]);
                assert_eq!(frame.kind(), original[4]);
                if let Frame::Hello { last_reply: None, .. } = frame {
                    // Its last two fields carry nothing, and it may end before its silence.
                    encoded.truncate((encoded.len() - 16).min(original.len()));
                }
                let may_grow = matches!(
                    frame,
                    Frame::Hello { .. }
                        | Frame::Ack { .. }
                        | Frame::Welcome { .. }
                        | Frame::Resume { .. }
                        | Frame::Received { .. }
                        | Frame::Leave
                        | Frame::Cancel { .. }
                        | Frame::Session { .. }
                        | Frame::Heartbeat { .. }
                );
                assert!(if may_grow {
                    original[4..].starts_with(&encoded[4..])
                } else {
                    original == encoded
                });
            }
        }
    }
}
