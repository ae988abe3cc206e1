//! The macros that choose the stored format of a type.

/// Implements [`Encode`](crate::Encode) and [`Decode`](crate::Decode) with JSON, for types that implement
/// serde's `Serialize` and `Deserialize`. Give a new field `#[serde(default)]`, so that older data still
/// loads.
///
/// A service refuses to store a value that wouldn't read back the same. In JSON, these are NaN, infinity,
/// `Some(None)`, integer keys inside a tagged enum, and nesting of more than 127 levels.
///
/// That check costs about as much as parsing the value again. `stored_as_json!(unchecked: Outcome)` turns it
/// off, except in a [`Simulation`](crate::Simulation). A service then stores such an output or reply as it is
/// written. It still refuses an input that doesn't decode at all.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Outcome {
///     ok: bool,
/// }
///
/// disruptor_service::stored_as_json!(Outcome);
/// ```
#[macro_export]
macro_rules! stored_as_json {
    (unchecked: $($type:ty),+ $(,)?) => {$(
        $crate::__stored_as!(Json, encode_unchecked, $type);
    )+};
    ($($type:ty),+ $(,)?) => {$(
        $crate::__stored_as!(Json, encode, $type);
    )+};
}

/// Like [`stored_as_json!`], with the compact binary format [postcard](https://docs.rs/postcard).
///
/// The format stores neither names nor types. You can add variants at the end of an enum, and widen integers.
/// A service refuses a build with any other change, even a new field with `#[serde(default)]`. To change a
/// type, wrap it in an enum from the start, and add a variant.
///
/// A service refuses to store a value that wouldn't read back the same. In this format, these are types with
/// serde's `tag`, `untagged`, `flatten` or `skip_serializing_if`, a `serde_json::Value`, and nesting of more
/// than 127 levels. `unchecked:` turns that check off, as for [`stored_as_json!`].
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Command {
///     Deposit { account: u64, amount: i64 },
/// }
///
/// disruptor_service::stored_as_binary!(Command);
/// ```
#[macro_export]
macro_rules! stored_as_binary {
    (unchecked: $($type:ty),+ $(,)?) => {$(
        $crate::__stored_as!(Binary, encode_unchecked, $type);
    )+};
    ($($type:ty),+ $(,)?) => {$(
        $crate::__stored_as!(Binary, encode, $type);
    )+};
}

/// Implements [`State`](crate::State) with JSON, for types that implement serde's `Serialize` and
/// `Deserialize`. Use ordered collections such as `BTreeMap`, because equal states must produce equal bytes.
///
/// If the type has its own method `fn on_timer(&mut self, id: u64, context: &mut Context)`, that method
/// receives the stage's timers. It must be visible where you call this macro.
#[macro_export]
macro_rules! state_as_json {
    ($($type:ty),+ $(,)?) => {$(
        $crate::__state_as!(Json, $type);
    )+};
}

/// Like [`state_as_json!`], with the format of [`stored_as_binary!`] and its rules for changing a type.
#[macro_export]
macro_rules! state_as_binary {
    ($($type:ty),+ $(,)?) => {$(
        $crate::__state_as!(Binary, $type);
    )+};
}

#[doc(hidden)]
#[macro_export]
macro_rules! __stored_type {
    ($format:ident, $type:ty) => {{
        use $crate::__private::codec as __codec;
        static __TYPE: ::std::sync::LazyLock<__codec::StoredType> = ::std::sync::LazyLock::new(|| {
            __codec::StoredType::$format(__codec::Shape::of::<$type>(__codec::ShapeFormat::$format))
        });
        ::std::clone::Clone::clone(&*__TYPE)
    }};
}

#[doc(hidden)]
#[macro_export]
macro_rules! __stored_as {
    ($format:ident, $encode:ident, $type:ty) => {
        impl $crate::Encode for $type {
            fn encode(&self, into: &mut $crate::Encoder<'_>) -> ::std::result::Result<(), $crate::BoxError> {
                $crate::__private::codec::$encode::<$crate::__private::codec::$format, $type>(self, into)
            }
        }

        impl $crate::Decode for $type {
            fn decode(&mut self, bytes: &[u8]) -> ::std::result::Result<(), $crate::BoxError> {
                *self = <$crate::__private::codec::$format as $crate::__private::codec::Format>::read(bytes)?;
                ::std::result::Result::Ok(())
            }
        }

        // A type that doesn't implement `JsonSchema` must still compile, and then has no schema. Rust rejects
        // a false bound on a concrete type, but not if the bound has a `for<'…>`, hence the unused lifetime.
        impl $crate::StoredSchema for $type
        where
            for<'disruptor> $type: $crate::__private::codec::JsonSchema,
        {
            #[inline]
            fn codec() -> $crate::__private::codec::Codec {
                $crate::__private::codec::Codec::new(<Self as $crate::__private::codec::Shaped>::stored_type)
            }

            #[inline]
            fn write_json(
                stored: &[u8],
                into: &mut ::std::vec::Vec<u8>,
            ) -> ::std::result::Result<(), $crate::BoxError> {
                use $crate::__private::codec as __codec;
                let value: Self = <__codec::$format as __codec::Format>::read(stored)?;
                <__codec::Json as __codec::Format>::write(&value, into)
            }
        }

        impl $crate::__private::codec::Shaped for $type {
            fn stored_type() -> $crate::__private::codec::StoredType {
                $crate::__stored_type!($format, $type)
            }

            fn check_binary(
                stored: &[u8],
                reader: &$crate::__private::codec::Shape,
            ) -> ::std::result::Result<(), $crate::__private::codec::Mismatch> {
                $crate::__private::codec::check_binary::<$crate::__private::codec::$format, $type>(
                    stored, reader,
                )
            }

            fn ignored_field(sent: &[u8], stored: &[u8]) -> ::std::option::Option<::std::string::String> {
                $crate::__private::codec::ignored_field::<$crate::__private::codec::$format, $type>(
                    sent, stored,
                )
            }
        }

        impl $crate::FromBytes for $type {
            fn decode_new(bytes: &[u8]) -> ::std::result::Result<Self, $crate::BoxError> {
                <$crate::__private::codec::$format as $crate::__private::codec::Format>::read(bytes)
            }
        }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __state_as {
    ($format:ident, $type:ty) => {
        const _: () = {
            // This module finds out whether the type has its own method `on_timer`. Neither the trait `State`
            // nor the user's traits are in scope here. So `on_timer` is the type's own method if there is
            // one, and otherwise a `u8` constant of the trait `NoMethod`, which every type implements.
            mod __disruptor_timer {
                use $crate::__private::codec::timer::*;

                // The name `$type` may not be in scope in this module. The `impl` below the module therefore
                // passes the type in, as `<Stage as Keeps>::State`.
                pub(super) struct Stage;

                pub(super) trait Keeps {
                    type State;
                }

                // A method's function item has the size 0, and the constant of `NoMethod` has the size 1.
                pub(super) const HAS_METHOD: bool =
                    ::std::mem::size_of_val(&<<Stage as Keeps>::State>::on_timer) == 0;

                pub(super) fn fire(
                    state: &mut <Stage as Keeps>::State,
                    id: u64,
                    context: &mut $crate::Context,
                ) {
                    // Two traits provide `fire`. The compiler picks `Forward`, which calls `on_timer`, if the
                    // state has that method with the right signature. Otherwise it picks `Report`, which
                    // reports the timer as unhandled.
                    Method(state, <<Stage as Keeps>::State>::on_timer).fire(id, context);
                }
            }

            impl __disruptor_timer::Keeps for __disruptor_timer::Stage {
                type State = $type;
            }

            impl $crate::State for $type {
                const MAY_HANDLE_TIMERS: bool = __disruptor_timer::HAS_METHOD;

                fn save(
                    &self,
                    into: &mut ::std::vec::Vec<u8>,
                ) -> ::std::result::Result<(), $crate::BoxError> {
                    $crate::__private::codec::save::<$crate::__private::codec::$format, $type>(self, into)
                }

                fn load(&mut self, bytes: &[u8]) -> ::std::result::Result<(), $crate::BoxError> {
                    *self =
                        <$crate::__private::codec::$format as $crate::__private::codec::Format>::read(bytes)?;
                    ::std::result::Result::Ok(())
                }

                fn stored_type() -> $crate::__private::codec::StoredType {
                    $crate::__stored_type!($format, $type)
                }

                fn on_timer(&mut self, id: u64, context: &mut $crate::Context) {
                    __disruptor_timer::fire(self, id, context);
                }
            }
        };
    };
}
