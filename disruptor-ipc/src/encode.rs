//! Stores [`Bytes`] and [`Text`] in the same format as `Vec<u8>` and `String`.

use disruptor_journal::{BoxError, Decode, Encode, Encoder};

use crate::text::{Bytes, Text};

impl<const N: usize> Encode for Bytes<N> {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        (**self).encode(into)
    }
}

impl<const N: usize> Decode for Bytes<N> {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        Ok(self.set(bytes)?)
    }
}

impl<const N: usize> Encode for Text<N> {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        (**self).encode(into)
    }
}

impl<const N: usize> Decode for Text<N> {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        Ok(self.set(str::from_utf8(bytes)?)?)
    }
}
