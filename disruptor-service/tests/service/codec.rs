//! Inputs that wouldn't read back are refused on every path, before they are logged.

use disruptor_service::{
    BoxError, CallError, Decode, Encode, Encoder, disruptor, state_as_binary, stored_as_binary,
    stored_as_json,
};
use serde::{Deserialize, Serialize};

use crate::support::{Operate, Prepare, runtime, temporary};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Price(Option<f64>);

/// A hand-written codec around a generated one. Its decoder doesn't accept every `flaw`.
#[derive(Clone, Default)]
struct Quote {
    flaw: u8,
    price: Price,
}

impl Encode for Quote {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        into.put(&[self.flaw]);
        self.price.encode(into)
    }
}

impl Decode for Quote {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        match bytes {
            [0, price @ ..] => self.price.decode(price),
            [1, ..] => Err("an unknown flaw".into()),
            _ => panic!("a serious flaw"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Seen(Vec<Option<f64>>);

stored_as_json!(Price);
stored_as_binary!(Seen);
state_as_binary!(Seen);

#[derive(Default)]
struct Event {
    quote: Quote,
    seen: Seen,
}

disruptor! {
    struct Quotes;
    event: Event;
    input: quote: Quote;
    reply: seen: Seen;
    record(&quote, &mut seen) { state: Seen } = |state: &mut Seen, quote: &Quote, seen: &mut Seen| {
        state.0.push(quote.price.0);
        seen.clone_from(state);
    };
    < journal -> record >
}

#[test]
fn an_input_that_would_not_read_back_never_reaches_the_log() {
    let scratch = temporary();
    let start = || Quotes { record: Seen::default() }.service().started(&scratch);
    let (quotes, runtime) = (start(), runtime());
    let quote = |flaw, price| Quote { flaw, price: Price(Some(price)) };
    for (bad, words) in [(quote(0, f64::NAN), "NaN"), (quote(1, 1.0), "unknown"), (quote(2, 1.0), "panicked")]
    {
        let batch = [quote(0, 1.0), bad.clone()];
        let errors = [
            quotes.call(&bad).err(),
            quotes.call_batch(&batch).err(),
            runtime.block_on(quotes.call_async(&bad)).err(),
            runtime.block_on(quotes.request().call_batch_async(&batch)).err(),
        ];
        for error in errors {
            assert!(
                matches!(&error, Some(CallError::Invalid { reason }) if reason.contains(words)),
                "{error:?}"
            );
        }
    }
    for bytes in [&b""[..], b"\0{", b"\x011"] {
        let error = runtime.block_on(quotes.request().call_encoded_async(bytes)).err();
        assert!(matches!(error, Some(CallError::Invalid { .. })), "{error:?}");
    }
    let first = quotes.call_once("a", &quote(0, 2.5)).expect("a reply");
    assert_eq!(first.value, Seen(vec![Some(2.5)]));
    quotes.stop().expect("no failure");

    // The snapshot holds the state and the reply in the binary format.
    let quotes = start();
    assert_eq!(quotes.call_once("a", &quote(0, 2.5)).as_ref(), Ok(&first));
    assert_eq!(quotes.read(Seen::clone), first.value);
}

mod unchecked {
    use disruptor_service::simulation::{Fault, Random};
    use disruptor_service::{Context, Simulation, disruptor, state_as_json, stored_as_json};
    use serde::{Deserialize, Serialize};

    use crate::support::Prepare;

    #[derive(Serialize, Deserialize)]
    struct Ratio(f64);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Nothing;

    stored_as_json!(unchecked: Ratio);
    state_as_json!(Nothing);

    fn invert(_: &mut Nothing, number: &u8, _: &mut u8, context: &mut Context) {
        context.emit(&Ratio(1.0 / f64::from(*number)));
    }

    disruptor! {
        struct Inverter;
        input: number: u8;
        reply: reply: u8;
        invert(&number, &mut reply, context) { state: Nothing } = invert;
        < journal -> invert >
    }

    #[test]
    fn only_a_simulation_reads_back_a_type_that_has_opted_out() {
        let builder = || Inverter { invert: Nothing }.service();
        let found = Simulation::new(builder, |_: &mut Random| 0).run().expect_err("infinity is lost");
        assert!(found.fault == Fault::Failure && found.description.contains("NaN or infinite"), "{found}");
        let (_scratch, service) = builder().fresh();
        service.call(&0).expect("the output isn't checked");
        assert_eq!(service.status().outputs, 1);
    }
}
