//! Draws values, and says what they mean, without serde.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

/// A value by the names in its Rust type.
#[derive(Debug, PartialEq)]
pub(crate) enum Meaning {
    Scalar(String),
    None,
    Some(Box<Self>),
    List(Vec<Self>),
    Fields(BTreeMap<&'static str, Self>),
    Variant(&'static str, Box<Self>),
}

impl Meaning {
    /// A new type may wrap a value in options, and may add or remove fields, but not do both at once.
    pub(crate) fn is_kept_in(&self, new: &Self) -> bool {
        match (self, new) {
            (Self::Some(old), Self::Some(new)) => old.is_kept_in(new),
            (Self::Some(old), new) => *new != Self::None && old.is_kept_in(new),
            (old, Self::Some(new)) => *old != Self::None && old.is_kept_in(new),
            (Self::List(old), Self::List(new)) => {
                old.len() == new.len() && old.iter().zip(new).all(|(old, new)| old.is_kept_in(new))
            }
            (Self::Fields(old), Self::Fields(new)) => {
                old.iter().all(|(name, old_value)| match new.get(name) {
                    Some(new) => old_value.is_kept_in(new),
                    None => new.keys().all(|name| old.contains_key(name)),
                })
            }
            (Self::Variant(old_name, old), Self::Variant(name, new)) => {
                old_name == name && old.is_kept_in(new)
            }
            _ => self == new,
        }
    }
}

pub(crate) trait Value: Sized {
    fn draw(random: &mut Rng) -> Self;
    fn meaning(&self) -> Meaning;
}

macro_rules! scalars {
    ($($type:ty: $values:expr;)*) => {$(
        impl Value for $type {
            fn draw(random: &mut Rng) -> Self {
                random.choice($values).expect("there are values")
            }

            fn meaning(&self) -> Meaning {
                Meaning::Scalar(format!("{self:?}"))
            }
        }
    )*};
}

scalars! {
    bool: [false, true];
    u8: [0, 1, 5, 200];
    u32: [0, 1, 501, u32::MAX];
    u64: [0, 1, 501, u64::MAX];
    u128: [0, 501, u128::MAX];
    i64: [0, -1, 501, i64::MIN];
    f64: [0.0, 0.1, 501.0];
    String: ["", "1", "A", "null"].map(str::to_owned);
}

impl<T: Value> Value for Option<T> {
    fn draw(random: &mut Rng) -> Self {
        (random.u8(..3) > 0).then(|| T::draw(random))
    }

    fn meaning(&self) -> Meaning {
        self.as_ref().map_or(Meaning::None, |value| Meaning::Some(Box::new(value.meaning())))
    }
}

impl<A: Value, B: Value> Value for (A, B) {
    fn draw(random: &mut Rng) -> Self {
        (A::draw(random), B::draw(random))
    }

    fn meaning(&self) -> Meaning {
        Meaning::List(vec![self.0.meaning(), self.1.meaning()])
    }
}

macro_rules! collections {
    ($(<$($parameter:ident $(: $bound:ident)?),*> $type:ty, $item:ty, |$it:pat_param| $meaning:expr;)*) => {$(
        impl<$($parameter: Value $(+ $bound)?),*> Value for $type {
            fn draw(random: &mut Rng) -> Self {
                (0..random.u8(..3)).map(|_| <$item>::draw(random)).collect()
            }

            fn meaning(&self) -> Meaning {
                Meaning::List(self.iter().map(|$it| $meaning).collect())
            }
        }
    )*};
}

collections! {
    <T> Vec<T>, T, |item| item.meaning();
    <T: Ord> BTreeSet<T>, T, |item| item.meaning();
    <K: Ord, V> BTreeMap<K, V>, (K, V), |(key, value)| Meaning::List(vec![key.meaning(), value.meaning()]);
}

/// Declares types with one parameter, with serde's traits and [`Value`].
macro_rules! types {
    ($($(#[$outer:meta])* $kind:ident $name:ident $body:tt)*) => {$(
        types!(@$kind $(#[$outer])* $name $body);
    )*};
    (@struct $(#[$outer:meta])* $name:ident { $($(#[$inner:meta])* $field:ident: $type:ty),* }) => {
        #[derive(Serialize, Deserialize)]
        $(#[$outer])*
        struct $name<T> { $($(#[$inner])* $field: $type),* }

        impl<T: Value> Value for $name<T> {
            fn draw(random: &mut Rng) -> Self {
                Self { $($field: Value::draw(random)),* }
            }

            fn meaning(&self) -> Meaning {
                Meaning::Fields([$((stringify!($field), self.$field.meaning())),*].into())
            }
        }
    };
    (@enum $(#[$outer:meta])* $name:ident { $(
        $(#[$tagged:meta])* $variant:ident $(($content:ident: $inside:ty))?
        $({ $($(#[$inner:meta])* $field:ident: $type:ty),* })?
    ),* }) => {
        #[derive(Serialize, Deserialize)]
        $(#[$outer])*
        enum $name<T> { $($(#[$tagged])* $variant $(($inside))? $({ $($(#[$inner])* $field: $type),* })?),* }

        impl<T: Value> Value for $name<T> {
            fn draw(random: &mut Rng) -> Self {
                let variants: &[fn(&mut Rng) -> Self] = &[$(|_random| Self::$variant
                    $((<$inside>::draw(_random)))? $({ $($field: Value::draw(_random)),* })?),*];
                variants[random.usize(..variants.len())](random)
            }

            fn meaning(&self) -> Meaning {
                match self {$(
                    Self::$variant $(($content))? $({ $($field),* })? => {
                        let _content = Meaning::Fields([$($((stringify!($field), $field.meaning())),*)?].into());
                        $(let _content = $content.meaning();)?
                        Meaning::Variant(stringify!($variant), Box::new(_content))
                    }
                )*}
            }
        }
    };
}

pub(crate) use types;
