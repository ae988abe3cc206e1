//! `derive(Shareable)` reads a type as rustc does.
#![allow(dead_code, reason = "only the layouts matter")]

use disruptor_ipc::{Shape, Shareable};

fn is_valid<T: Shareable>(value: T) -> bool {
    // SAFETY: it is a value, and nobody writes it.
    unsafe { T::is_valid(&raw const value) }
}

const __TAG_0: i8 = 40;

macro_rules! declare {
    ($rate:expr, $kind:ty, $owner:ident) => {
        #[derive(Shareable)]
        #[repr(i8)]
        enum Tariff {
            Double = $rate * 2,
            Next,
            Whole = $rate,
            Negative = -$rate,
            Own = Self::BASE + <$kind>::BITS as i8,
            Named = __TAG_0,
            Sized([$kind; $rate * 2], [bool; $owner::BASE as usize], [u8; Self::BASE as usize]),
        }

        #[derive(Shareable)]
        struct Row([$kind; $rate * 2], [bool; { $rate * 2 }]);
    };
}

declare!(1 + 2, u8, Tariff);

impl Tariff {
    const BASE: i8 = 2;
}

#[test]
fn expressions_keep_their_meaning() {
    let lines = Shape::of::<Tariff>().lines().join("\n");
    let numbers = "Double = 6 Next = 7 Whole = 3 Negative = -3 Own = 10 Named = 40 Sized = 41";
    assert!(lines.contains(numbers) && lines.contains("2 bytes at 9"), "{lines}");
    assert!(
        [Tariff::Double, Tariff::Next, Tariff::Sized([7; 6], [true; 2], [7; 2])].map(is_valid) == [true; 3]
    );
    assert!(is_valid(Row([7; 6], [true; 6])));
}

#[test]
fn fields_of_variants_are_found_where_rustc_puts_them() {
    macro_rules! check {
        ($($repr:tt)*) => {{
            #[derive(Shareable)]
            #[repr($($repr)*)]
            enum Order {
                Small(u8, u16, bool),
                Large(u64),
            }
            let mut order = Order::Small(7, 7, true);
            let Order::Small(.., flag) = &order else { unreachable!() };
            let offset = std::ptr::from_ref(flag).addr() - std::ptr::from_ref(&order).addr();
            let line = format!("field `Small.2`: bool, 1 bytes at {offset}, aligned to 1");
            assert!(Shape::of::<Order>().lines().contains(&line));
            // SAFETY: the offset is inside the value, which is only read as bytes from now on.
            unsafe {
                assert!(Order::is_valid(&raw const order));
                (&raw mut order).cast::<u8>().add(offset).write(2);
                assert!(!Order::is_valid(&raw const order));
            }
        }};
    }
    check!(u8);
    check!(C, u8);
    check!(u32, align(64));
}
