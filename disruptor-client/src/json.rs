//! Writes a program's values as JSON, and refuses those that would be read as another value.

use serde::Serialize;

use crate::error::{Error, Result};

pub(crate) fn to_vec(value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>> {
    let mut json = Vec::with_capacity(128);
    disruptor_shape::write_json(value, &mut json).map_err(Error::data)?;
    Ok(json)
}
