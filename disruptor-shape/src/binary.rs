//! Checks that a shape reads one value's postcard as that value.

use std::fmt::Display;

use serde::ser::{self, Serialize, Serializer};

use crate::shape::{Kind, Member, Mismatch, Shape, Within};

type Checked = Result<(), Mismatch>;

impl Shape {
    /// Checks that this shape reads the value's postcard as the same value, with the same names.
    ///
    /// # Errors
    /// Fails at the first part that it would read as something else.
    #[inline]
    pub fn check_binary(&self, value: &(impl Serialize + ?Sized)) -> Checked {
        check(Within::root(self), value)
    }

    /// Checks that `reader` never reads this shape's postcard as another value. Unlike with
    /// [`breaks`](Self::breaks), it may fail to read a value, such as a variant that was added at the end.
    ///
    /// # Errors
    /// Fails at the first part that it could read as something else.
    pub fn check_binary_reader(&self, reader: &Self) -> Checked {
        let members = |own: &[Member], read: &[Member]| {
            own.iter().zip(read).try_for_each(|(own, read)| {
                if !own.names.iter().any(|name| read.is_named(name)) {
                    let reason = format_args!("would be read as `{}`", read.name());
                    return Err(Mismatch::new(reason).inside(own.name()));
                }
                own.shape.check_binary_reader(&read.shape).map_err(|it| it.inside(own.name()))
            })
        };
        match (self, reader) {
            (Self::Hidden, _) => Ok(()),
            _ if self == reader => Ok(()),
            (Self::Scalar(own) | Self::Checked(own, _), Self::Scalar(read) | Self::Checked(read, _))
                if own == read || own.shares_varint_with(*read) =>
            {
                Ok(())
            }
            (Self::Option(own), Self::Option(read))
            | (Self::List(own) | Self::Set(own), Self::List(read) | Self::Set(read)) => {
                own.check_binary_reader(read)
            }
            (Self::Map(own_key, own), Self::Map(read_key, read)) => {
                own_key.check_binary_reader(read_key).and_then(|()| own.check_binary_reader(read))
            }
            (Self::Tuple(own), Self::Tuple(read)) if own.len() == read.len() => {
                own.iter().zip(read).try_for_each(|(own, read)| own.check_binary_reader(read))
            }
            (Self::Struct { fields: own, .. }, Self::Struct { fields: read, .. }) => {
                members(own, read)?;
                let extra = own.get(read.len()).or(read.get(own.len()));
                extra.map_or(Ok(()), |it| Err(Mismatch::new("is in only one of the types").inside(it.name())))
            }
            (Self::Enum { variants: own, .. }, Self::Enum { variants: read, .. }) => members(own, read),
            _ => Err(Mismatch::new(format_args!("is {self}, and would be read as {reader}"))),
        }
    }
}

#[inline]
fn check(at: Within<'_>, value: &(impl Serialize + ?Sized)) -> Checked {
    if matches!(at.shape, Shape::Hidden) { Ok(()) } else { value.serialize(Check(at)) }
}

impl ser::Error for Mismatch {
    fn custom<T: Display>(reason: T) -> Self {
        Self::new(format_args!("can't be written: {reason}"))
    }
}

struct Check<'a>(Within<'a>);

impl Check<'_> {
    #[cold]
    fn wrong(&self, found: impl Display) -> Mismatch {
        Mismatch::new(format_args!("must be {}, and is {found}", self.0.shape))
    }

    /// `number` is the value of an integer.
    #[inline]
    fn scalar(self, kind: Kind, number: Option<i128>) -> Checked {
        let is_in = |wanted: Kind| wanted.range().zip(number).is_some_and(|(range, it)| range.contains(&it));
        match self.0.shape {
            Shape::Scalar(wanted) | Shape::Checked(wanted, _)
                if *wanted == kind || kind.shares_varint_with(*wanted) && is_in(*wanted) =>
            {
                Ok(())
            }
            Shape::List(item) if kind == Kind::Bytes && **item == Shape::Scalar(Kind::U8) => Ok(()),
            _ => Err(self.wrong(kind)),
        }
    }
}

/// The parts of a value, which may be the content of a variant.
struct Parts<'a> {
    outer: Within<'a>,
    variant: Option<(&'static str, &'a Shape)>,
    next: usize,
}

impl<'a> Parts<'a> {
    #[inline]
    fn of(outer: Within<'a>) -> Self {
        Self { outer, variant: None, next: 0 }
    }

    #[inline]
    fn of_variant(Check(outer): Check<'a>, index: u32, name: &'static str) -> Result<Self, Mismatch> {
        let Shape::Enum { variants, .. } = outer.shape else { return Err(Check(outer).wrong("an enum")) };
        let content = member(variants, index as usize, name)?;
        Ok(Self { outer, variant: Some((name, content)), next: 0 })
    }

    #[inline]
    fn with(&self, check: impl FnOnce(Within<'_>) -> Checked) -> Checked {
        match self.variant {
            None => check(self.outer),
            Some((_, Shape::Hidden)) => Ok(()),
            Some((name, content)) => check(self.outer.part(content)).map_err(|it| it.inside(name)),
        }
    }

    #[inline]
    fn item(&mut self, value: &(impl Serialize + ?Sized)) -> Checked {
        self.next += 1;
        self.with(|at| match at.shape {
            Shape::Tuple(parts) if self.next <= parts.len() => check(at.part(&parts[self.next - 1]), value),
            _ => Err(Check(at).wrong("a tuple with more items")),
        })
    }

    #[inline]
    fn field(&mut self, name: &'static str, value: &(impl Serialize + ?Sized)) -> Checked {
        self.next += 1;
        self.with(|at| {
            let Shape::Struct { fields, .. } = at.shape else { return Err(Check(at).wrong("a struct")) };
            check(at.part(member(fields, self.next - 1, name)?), value).map_err(|it| it.inside(name))
        })
    }

    #[inline]
    fn finish(self) -> Checked {
        self.with(|at| match at.shape {
            Shape::Tuple(parts) if parts.len() == self.next => Ok(()),
            Shape::Struct { fields, .. } => match fields.get(self.next) {
                Some(missing) => Err(Mismatch::new("is missing").inside(missing.name())),
                None => Ok(()),
            },
            _ => Err(Check(at).wrong(format_args!("a value with {} parts", self.next))),
        })
    }
}

#[inline]
fn member<'a>(members: &'a [Member], position: usize, name: &str) -> Result<&'a Shape, Mismatch> {
    match members.get(position) {
        Some(member) if member.is_named(name) => Ok(&member.shape),
        Some(other) => {
            Err(Mismatch::new(format_args!("has the position of `{}`", other.name())).inside(name))
        }
        None => Err(Mismatch::unknown(name)),
    }
}

/// The items of a sequence, or the entries of a map.
struct Items<'a> {
    outer: Within<'a>,
    key: &'a Shape,
    value: &'a Shape,
}

macro_rules! scalars {
    ($($method:ident($value:tt: $type:ty) $kind:ident $number:expr,)*) => {$(
        #[inline]
        fn $method(self, $value: $type) -> Checked {
            self.scalar(Kind::$kind, $number)
        }
    )*};
}

impl<'a> Serializer for Check<'a> {
    type Ok = ();
    type Error = Mismatch;
    type SerializeSeq = Items<'a>;
    type SerializeMap = Items<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

    scalars! {
        serialize_bool(_: bool) Bool None,
        serialize_u8(_: u8) U8 None,
        serialize_u16(it: u16) U16 Some(it.into()),
        serialize_u32(it: u32) U32 Some(it.into()),
        serialize_u64(it: u64) U64 Some(it.into()),
        serialize_u128(it: u128) U128 it.try_into().ok(),
        serialize_i8(_: i8) I8 None,
        serialize_i16(it: i16) I16 Some(it.into()),
        serialize_i32(it: i32) I32 Some(it.into()),
        serialize_i64(it: i64) I64 Some(it.into()),
        serialize_i128(it: i128) I128 Some(it),
        serialize_f32(_: f32) F32 None,
        serialize_f64(_: f64) F64 None,
        serialize_char(_: char) Char None,
        serialize_str(_: &str) String None,
        serialize_bytes(_: &[u8]) Bytes None,
        serialize_unit_struct(_: &'static str) Unit None,
    }

    #[inline]
    fn serialize_unit(self) -> Checked {
        self.scalar(Kind::Unit, None)
    }

    #[inline]
    fn serialize_none(self) -> Checked {
        if matches!(self.0.shape, Shape::Option(_)) { Ok(()) } else { Err(self.wrong("an option")) }
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Checked {
        let Shape::Option(content) = self.0.shape else { return Err(self.wrong("an option")) };
        check(self.0.part(content), value)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Checked {
        value.serialize(self)
    }

    #[inline]
    fn serialize_unit_variant(self, type_name: &'static str, index: u32, name: &'static str) -> Checked {
        self.serialize_newtype_variant(type_name, index, name, &())
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Checked {
        Parts::of_variant(self, index, name)?.with(|content| check(content, value))
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Items<'a>, Mismatch> {
        let value = match self.0.shape {
            Shape::List(item) | Shape::Set(item) => item,
            Shape::Scalar(Kind::Bytes) | Shape::Checked(Kind::Bytes, _) => &Shape::Scalar(Kind::U8),
            _ => return Err(self.wrong("a list")),
        };
        Ok(Items { outer: self.0, key: value, value })
    }

    #[inline]
    fn serialize_map(self, _: Option<usize>) -> Result<Items<'a>, Mismatch> {
        let Shape::Map(key, value) = self.0.shape else { return Err(self.wrong("a map")) };
        Ok(Items { outer: self.0, key, value })
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, Mismatch> {
        Ok(Parts::of(self.0))
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Parts<'a>, Mismatch> {
        Ok(Parts::of(self.0))
    }

    #[inline]
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Parts<'a>, Mismatch> {
        Ok(Parts::of(self.0))
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, Mismatch> {
        Parts::of_variant(self, index, name)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, Mismatch> {
        Parts::of_variant(self, index, name)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! parts {
    ($($trait:ident $method:ident($($name:ident)?) $check:ident,)*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = ();
            type Error = Mismatch;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Checked {
                self.$check($($name,)? value)
            }

            #[inline]
            fn end(self) -> Checked {
                self.finish()
            }
        }
    )*};
}

parts! {
    SerializeTuple serialize_element() item,
    SerializeTupleStruct serialize_field() item,
    SerializeTupleVariant serialize_field() item,
    SerializeStruct serialize_field(name) field,
    SerializeStructVariant serialize_field(name) field,
}

impl ser::SerializeSeq for Items<'_> {
    type Ok = ();
    type Error = Mismatch;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, item: &T) -> Checked {
        check(self.outer.part(self.value), item)
    }

    fn end(self) -> Checked {
        Ok(())
    }
}

impl ser::SerializeMap for Items<'_> {
    type Ok = ();
    type Error = Mismatch;

    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Checked {
        check(self.outer.part(self.key), key)
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Checked {
        check(self.outer.part(self.value), value)
    }

    fn end(self) -> Checked {
        Ok(())
    }
}
