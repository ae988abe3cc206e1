//! Ties binary calls to the types that the service's welcomes describe.

use std::any::type_name;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use disruptor_api::{Code, Refusal, build};
use disruptor_shape::{Format, Mismatch, Shape};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::lock;
use crate::error::{Error, Result};

/// The types of each build that a connection has met, the oldest first. The list only grows, so that a call
/// reads it without a lock.
#[derive(Default)]
pub(super) struct Builds(OnceLock<Box<Build>>);

pub(super) struct Build {
    /// The position in the list.
    pub(super) number: usize,
    /// As in the welcome.
    types: Vec<u8>,
    input: Shape,
    reply: Shape,
    /// Whether it could read an input for the build before it as another value.
    misreads_earlier: bool,
    /// The keys of the types that read its replies, and the one of them that was used last.
    readers: Mutex<Vec<usize>>,
    last_reader: AtomicUsize,
    later: Builds,
}

impl Builds {
    #[inline]
    fn iter(&self) -> impl Iterator<Item = &Build> {
        std::iter::successors(self.0.get(), |build| build.later.0.get()).map(|build| &**build)
    }

    /// Notes the types of a welcome. Returns false if the calls in flight must not be sent to this server.
    pub(super) fn meet(&self, types: &[u8]) -> bool {
        let last = self.iter().last();
        if last.is_some_and(|last| last.types == types) {
            return true;
        }
        let [input, reply] = serde_json::from_slice(types).unwrap_or([Shape::Hidden, Shape::Hidden]);
        let misreads_earlier = last.is_some_and(|last| last.input.check_binary_reader(&input).is_err());
        let build = Build {
            number: last.map_or(0, |last| last.number + 1),
            types: types.to_vec(),
            input,
            reply,
            misreads_earlier,
            readers: Mutex::default(),
            last_reader: AtomicUsize::new(0),
            later: Self::default(),
        };
        last.map_or(self, |last| &last.later).0.get_or_init(|| Box::new(build));
        !misreads_earlier
    }

    /// Returns the latest build, if it reads this input, and if `R` reads its replies.
    #[inline]
    pub(super) fn check_call<R: DeserializeOwned>(
        &self,
        input: &(impl Serialize + ?Sized),
    ) -> Result<&Build> {
        let is_known =
            |it: &&Build| !matches!((&it.input, &it.reply), (Shape::Hidden, _) | (_, Shape::Hidden));
        let build = self.iter().last().filter(is_known).ok_or_else(unknown_types)?;
        build.input.check_binary(input).map_err(wrong_input)?;
        build.check_reader::<R>().map_err(Error::data)?;
        Ok(build)
    }

    /// Checks `R` against the builds after the one with this number, because any of them may have replied.
    #[inline]
    pub(super) fn check_later_replies<R: DeserializeOwned>(&self, number: usize) -> Result<(), String> {
        self.iter().skip(number + 1).try_for_each(Build::check_reader::<R>)
    }
}

impl Build {
    /// Whether an input that fits this build must no longer be sent.
    #[inline]
    pub(super) fn is_outdated(&self) -> bool {
        self.later.iter().any(|later| later.misreads_earlier)
    }

    #[inline]
    fn check_reader<R: DeserializeOwned>(&self) -> Result<(), String> {
        // A `TypeId` would need `R: 'static`. Two functions share an address only if they do the same.
        let shape: fn(Format) -> Shape = Shape::read_by::<R>;
        // Relaxed: the key guards no other data.
        if self.last_reader.load(Ordering::Relaxed) == shape as usize {
            return Ok(());
        }
        self.check_other_reader(shape, type_name::<R>())
    }

    fn check_other_reader(&self, shape: fn(Format) -> Shape, name: &str) -> Result<(), String> {
        let key = shape as usize;
        if !lock(&self.readers).contains(&key) {
            self.reply.check_binary_reader(&shape(Format::Binary)).map_err(|mismatch| {
                let mismatch = mismatch.of("reply");
                format!("a `{name}` would misread the binary reply ({mismatch}): use the service's own type")
            })?;
            lock(&self.readers).push(key);
        }
        self.last_reader.store(key, Ordering::Relaxed);
        Ok(())
    }
}

#[cold]
fn unknown_types() -> Error {
    Error::data(
        "the server doesn't describe the service's input and reply for binary calls: call without \
         `binary()`, or give both types `stored_as_binary!` instead of `stored_as_json!` or your own codec",
    )
}

#[cold]
fn wrong_input(mismatch: Mismatch) -> Error {
    Error::data(format_args!(
        "the service would misread the binary input ({}): use the service's own type, without serde's \
         `skip` or `skip_serializing_if`, and give a literal its type, as in `5_u64`",
        mismatch.of("input")
    ))
}

/// The error of a call whose input was checked against another build.
#[cold]
pub(super) fn input_has_changed() -> Error {
    build!(Refusal {
        status: 400,
        code: Code::InvalidInput,
        title: "Bad Request".to_owned(),
        detail: "the type of the service's input has changed since this binary call was made".to_owned(),
        help: Some("call with the service's new type".to_owned()),
    })
    .into()
}
