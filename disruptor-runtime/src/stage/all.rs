//! Several handlers as one.

use super::outcome::Verdict;
use super::{Handler, HandlerMut, HandlerResult, Release};
use crate::Sequence;
use crate::failure::BoxError;

/// Combines several handlers into one. Each event is passed to every handler, in order.
///
/// If one handler returns an error, the stage's `on_error` policy decides what happens. The handlers after
/// the failed one don't see the event, unless a retry redelivers it. Part of a batch is released only if all
/// handlers release it after the same event. Every handler's `releases` is called, even if an earlier handler
/// has returned false. If any handler withholds an event, downstream stages don't see that event. The other
/// handlers still see it, because they belong to the same stage.
///
/// In a declaration, `a + b` puts two stages on one thread. Stage `b` sees a batch when `a` has finished it,
/// and each stage has its own position in the topology and its own `on_error`. In contrast, `All` combines
/// handlers into one stage, and all of them handle an event before the next event is handled.
///
/// ```
/// use disruptor_runtime::{All, Handler};
///
/// let (mut sum, mut count) = (0, 0);
/// let mut both = All((|value: &u64, _, _| sum += value, |_: &u64, _, _| count += 1));
/// for (sequence, value) in [5, 6].iter().enumerate() {
///     both.on_event(value, sequence as i64, sequence == 1).expect("neither fails");
/// }
/// drop(both);
/// assert_eq!((sum, count), (11, 2));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct All<Handlers>(pub Handlers);

macro_rules! all {
    ($trait:ident $(&$mutable:tt)?: $($handler:ident $field:tt)*; $($more:tt)*) => {
        impl<Event, $($handler: $trait<Event>),*> $trait<Event> for All<($($handler,)*)> {
            fn on_start(&mut self) {
                $(self.0.$field.on_start();)*
            }

            #[inline]
            fn on_batch_start(&mut self, size: usize, backlog: usize) {
                $(self.0.$field.on_batch_start(size, backlog);)*
            }

            #[inline]
            fn on_event(
                &mut self,
                event: &$($mutable)? Event,
                sequence: Sequence,
                end_of_batch: bool,
            ) -> HandlerResult {
                $(self.0.$field.on_event(event, sequence, end_of_batch)?;)*
                Ok(())
            }

            #[inline]
            fn releases(&mut self) -> bool {
                // Uses `&` instead of `&&`, so that every handler is called.
                true $(& self.0.$field.releases())*
            }

            #[inline]
            fn withholds(&mut self) -> bool {
                // Uses `|` instead of `||`, so that every handler is called.
                false $(| self.0.$field.withholds())*
            }

            fn on_timeout(&mut self, next: Sequence) {
                $(self.0.$field.on_timeout(next);)*
            }

            fn on_stop(&mut self) {
                $(self.0.$field.on_stop();)*
            }

            $($more)*
        }
    };
}

macro_rules! all_of {
    ($($handler:ident $field:tt)*) => {
        all!(HandlerMut &mut: $($handler $field)*;);
        all! { Handler: $($handler $field)*;
            // Combine the return values of the handlers. A closure releases or withholds an event through its
            // return value, not through the methods `releases` and `withholds`.
            #[inline]
            fn handle(&mut self, event: &Event, sequence: Sequence, end: bool) -> Result<Verdict, BoxError> {
                let (mut release, mut withhold) = (true, false);
                $(
                    let verdict = self.0.$field.handle(event, sequence, end)?;
                    release &= verdict.release == Release::Now;
                    withhold |= verdict.withheld > 0;
                )*
                Ok(Verdict::of(release, withhold))
            }

            #[inline(always)]
            fn may_withhold(&self) -> bool {
                false $(|| self.0.$field.may_withhold())*
            }
        }
    };
}

all_of!(A 0);
all_of!(A 0 B 1);
all_of!(A 0 B 1 C 2);
all_of!(A 0 B 1 C 2 D 3);
all_of!(A 0 B 1 C 2 D 3 F 4);
all_of!(A 0 B 1 C 2 D 3 F 4 G 5);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Filter;

    #[test]
    fn release_needs_all_handlers() {
        let says = |every: Sequence| {
            move |_: &(), sequence: Sequence, _: bool| {
                if sequence % every == 0 { Release::Now } else { Release::AtEnd }
            }
        };
        let mut both = All((says(2), says(3)));
        let released: Vec<_> = (1..=12)
            .filter(|sequence| {
                both.handle(&(), *sequence, false).expect("neither fails").release == Release::Now
            })
            .collect();
        assert_eq!(released, [6, 12]);
    }

    #[test]
    fn event_is_withheld_if_any_handler_says_so_and_all_see_it() {
        let mut seen = 0;
        let filter = |every: Sequence| {
            move |_: &(), sequence: Sequence, _: bool| {
                if sequence % every == 0 { Filter::Withhold } else { Filter::Pass }
            }
        };
        let withheld: Vec<_> = {
            let mut all = All((filter(2), filter(3), |_: &(), _: Sequence, _: bool| seen += 1));
            (1..=6)
                .filter(|sequence| all.handle(&(), *sequence, false).expect("none fails").withheld == 1)
                .collect()
        };
        assert_eq!((withheld, seen), (vec![2, 3, 4, 6], 6));
    }

    #[test]
    fn error_keeps_the_event_from_the_handlers_after_it() {
        let mut seen = 0;
        let failed = {
            let odd =
                |_: &(), sequence: Sequence, _: bool| if sequence % 2 == 1 { Err("odd") } else { Ok(()) };
            let mut both = All((odd, |_: &(), _: Sequence, _: bool| seen += 1));
            (0..4).filter(|sequence| both.on_event(&(), *sequence, false).is_err()).count()
        };
        assert_eq!((failed, seen), (2, 2));
    }
}
