//! Pipelines that are built at run time, for example from a configuration. Stages can be added and removed
//! while the pipeline runs.
//!
//! ```
//! use disruptor_runtime::dynamic::{Builder, Stage};
//! use disruptor_runtime::wait::Yielding;
//! use disruptor_runtime::{Handler, HandlerResult, Sequence};
//!
//! #[derive(Default)]
//! struct Order {
//!     account: u64,
//!     amount: u64,
//!     fee: u64,
//! }
//!
//! struct Total(u64);
//!
//! impl Handler<Order> for Total {
//!     fn on_event(&mut self, order: &Order, _: Sequence, _: bool) -> HandlerResult {
//!         self.0 += order.fee;
//!         Ok(())
//!     }
//! }
//!
//! let journal = |order: &Order, _: Sequence, end_of_batch: bool| { /* append; sync after each batch */ };
//! let check = |order: &Order, _: Sequence, _: bool| {
//!     if order.amount > 1_000 { Err("too large") } else { Ok(()) }
//! };
//! let archive = Stage::pool("archive", [journal; 2]).by_key(|order| order.account);
//!
//! let mut builder = Builder::single(1024, Order::default);
//! builder.name("orders").wait(Yielding::default());
//! builder
//!     .handle_events_with([Stage::new("journal", journal), Stage::new("check", check)])
//!     .then([Stage::writing("charge", |order: &mut Order| order.fee = order.amount / 10)])
//!     .then([Stage::new("total", Total(0)), archive]);
//! let pipeline = builder.build()?;
//! println!("{}", pipeline.topology());
//! let stages = pipeline.stages();
//!
//! let (mut producer, running) = pipeline.spawn()?;
//! producer.publish(|order| *order = Order { account: 7, amount: 50, fee: 0 })?;
//! stages.add_after(["charge"], Stage::new("audit", journal))?; // gets every event from here on
//! producer.publish(|order| *order = Order { account: 8, amount: 90, fee: 0 })?;
//! stages.remove("audit")?;
//! drop(producer);
//! let mut handlers = running.join()?;
//! assert_eq!(handlers.take::<Total>("total").expect("it was added").0, 14);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Producers, monitors, failures and deadlines work as they do in declared pipelines, and the stages run the
//! same loop.
//!
//! # Checks
//!
//! [`Builder::build`] and [`Stages::add`] run the same checks that the compiler runs on a declaration. They
//! reject cycles, and stages that write events while another stage accesses them. Closures don't declare
//! which fields they access, so these checks apply to whole events. If two stages must write different fields
//! at the same time, use a declaration. A handler passed to [`Stage::new`] can only read.
//!
//! # Adding and removing stages
//!
//! A new stage waits for the producers or for other stages. It receives every event, starting at the sequence
//! that [`Stages::add`] returns, which is the lowest unpublished sequence. The other stages keep running
//! during the change. A stage can be removed if no other stage waits for it. A [`Poller`] can be dropped even
//! if other stages wait for it; see [`OnDrop`].
//!
//! # Costs
//!
//! For each batch, a stage makes two indirect calls, loads the ring's size and address, and scans its list of
//! upstream stages. There is no extra cost per event, unless the handler is [boxed](Stage::boxed). A producer
//! takes a lock when it has filled all the slots that it knows to be free. A single producer also takes the
//! lock once per lap of the ring. If any stage has a blocking wait strategy, all stages send wake-ups. Events
//! must be `Sync`, and stages are never fused.
//!
//! Stage names, and every topology that you query, stay allocated for the life of the process. A pipeline
//! that keeps adding stages under new names therefore keeps using more memory.

// Each file imports only from those before it in this table.
//
// | files | contents |
// |---|---|
// | `erased`, `pool`, `stage` | the description of a stage, with its types erased |
// | `new_stage`, `problem`, `names`, `registry` | the current stages, and the checks for new ones |
// | `memory`, `barrier` | the ring with its gates, and what a stage waits for |
// | `launch`, `pollers`, `handlers` | a stage's threads or its poller, and the handlers that it returns |
// | `joining`, `stages` | adding and removing stages while the pipeline runs |
// | `built`, `builder`, `tasks` | starting a pipeline, describing it, and its producer for async tasks |

mod barrier;
mod builder;
mod built;
mod erased;
mod handlers;
mod joining;
mod launch;
mod memory;
mod names;
mod new_stage;
mod pollers;
mod pool;
mod problem;
mod registry;
mod stage;
mod stages;
mod tasks;

pub use builder::{Builder, Group};
pub use built::Built;
pub use handlers::Handlers;
#[cfg(feature = "async")]
pub use pollers::Polling;
pub use pollers::{Poller, Pollers, Take};
pub use problem::{BuildError, Problem};
pub(crate) use registry::Registry;
pub use stage::Stage;
pub use stages::{AddError, RemoveError, Stages};
pub use tasks::{NoWakeUps, TaskProducer};

pub use crate::poller::{OnDrop, Poll, PollError, Polled};
use crate::producer::Producer;
#[doc(hidden)]
pub use crate::publication::Publication;
use crate::publication::{Single, Stamped};
use crate::sync::AtomicU32;

/// The publication type of a pipeline with one producer.
pub type One = Single;

/// The publication type of a pipeline with several producers.
pub type Many = Stamped<Box<[AtomicU32]>>;

/// The producer of a pipeline that was built at run time. A `DynamicProducer<Event>` is its pipeline's only
/// producer. A `DynamicProducer<Event, Many>` can be cloned.
pub type DynamicProducer<E, P = One> =
    Producer<(memory::Dynamic<E, P>, memory::Gates, erased::AnyWait, erased::AnyWait)>;
