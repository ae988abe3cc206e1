//! What a program says about its contract, and the test against a file.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use disruptor_shape::{Format, Shape};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Deserialize;
use serde_json::Value;

use super::builder::Builder;
use crate::base::declaration::Declaration;
use crate::stored::contract::{Codec, RAW_INPUT, Rollback, StoredSchema, StoredType, TypeHistory};

/// The key of a contract's file under which the types are.
const SHAPES: &str = "shapes";

/// Reads the types that a contract's file records. A missing file records none, nor does one without shapes.
fn read_history(file: &Path) -> Result<TypeHistory, String> {
    let text = match fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(TypeHistory::default()),
        // The file isn't UTF-8.
        Err(error) if error.kind() == ErrorKind::InvalidData => return Err(damaged(&error)),
        Err(error) => return Err(format!("the file can't be read: {error}")),
    };
    // An editor may have added a byte order mark.
    let file: BTreeMap<String, Value> =
        serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| damaged(&error))?;
    file.get(SHAPES)
        .map_or(Ok(TypeHistory::default()), TypeHistory::deserialize)
        .map_err(|error| damaged(&error))
}

fn damaged(error: &dyn std::fmt::Display) -> String {
    format!("this isn't a contract in UTF-8 ({error}): restore the file from version control")
}

/// The contract. A server publishes these schemas as OpenAPI.
impl<D: Declaration> Builder<D> {
    /// Publishes the schemas of the input and the reply.
    pub fn schemas(mut self) -> Self
    where
        D::Input: StoredSchema,
        D::Reply: StoredSchema,
    {
        let contract = &mut self.config.contract;
        contract.input = Some(SchemaGenerator::subschema_for::<D::Input>);
        contract.reply = Some(SchemaGenerator::subschema_for::<D::Reply>);
        self
    }

    /// Declares that the input's bytes or text hold a `T` as JSON. Use this if a stage parses the input.
    /// `T` is then published, and checked like a stored type.
    pub fn raw_input_schema<T: JsonSchema + Deserialize<'static>>(mut self) -> Self
    where
        D::Input: AsRef<[u8]>,
    {
        self.config.contract.raw_input = Some(SchemaGenerator::subschema_for::<T>);
        self.config
            .contract
            .add(RAW_INPUT, Codec::new(|| StoredType::Raw(Shape::read_by::<T>(Format::Json))));
        self
    }

    /// Publishes and checks the type of the [outputs](crate::Context::emit). For several types, use an enum.
    pub fn output_schema<T: StoredSchema>(mut self) -> Self {
        self.config.contract.output = Some(SchemaGenerator::subschema_for::<T>);
        let is_stored_as_json = matches!((T::codec().stored_type)(), StoredType::Json(_) | StoredType::Own);
        // Only outputs in another format need a conversion to JSON.
        self.config.contract.output_as_json = if is_stored_as_json { None } else { Some(T::write_json) };
        self.config.contract.add("output", T::codec());
        self
    }

    /// Publishes the type of the [messages](crate::Context::send). For several types, use an enum.
    pub fn message_schema<T: JsonSchema>(mut self) -> Self {
        self.config.contract.message = Some(SchemaGenerator::subschema_for::<T>);
        self
    }

    /// Allows a change of a type that the contract would refuse. `path` is the path in the error message.
    ///
    /// Use this if the build can read the old data after all, as when a binary field is renamed, or if no
    /// such data is stored. Later builds don't need this setting.
    pub fn accept_type_change(mut self, path: impl Into<String>) -> Self {
        self.config.contract.accepted_paths.push(path.into());
        self
    }

    /// Checks in a test that this build can read the data of earlier builds. `file` records their types, so
    /// keep it in version control.
    ///
    /// The check creates the file if it is missing, and adds each compatible change to it. If the environment
    /// variable `CI` is set, the check fails instead of writing the file.
    ///
    /// # Panics
    /// Panics with the path of each field that can't be read.
    #[track_caller]
    pub fn assert_contract(self, file: impl AsRef<Path>) {
        let is_in_ci = env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false");
        if let Err(reason) = self.check_contract(file.as_ref(), !is_in_ci) {
            panic!("{}: {reason}", file.as_ref().display());
        }
    }

    /// Checks that this build can read data of every type that `file` records. If the build has new types,
    /// this adds them to the file, or fails if `may_write` is false.
    fn check_contract(&self, file: &Path, may_write: bool) -> Result<(), String> {
        let stored = read_history(file)?;
        let mut updated = stored.clone();
        // In the file, each part of the contract, such as `input`, is simply stored under its name.
        let key_of_part = str::to_owned;
        // `admit` adds this build's types, and fails if they can't read an earlier type's data. A test has no
        // stored data to try. So if the build goes back to an earlier type, `JudgedByTypes` decides from the
        // shapes alone.
        updated.admit(&self.config.contract, key_of_part, Rollback::JudgedByTypes)?;
        if updated == stored {
            return Ok(());
        }
        if !may_write {
            return Err(
                "the file lacks this build's types: run this test without `CI`, and commit the file".into()
            );
        }
        let text = serde_json::to_string_pretty(&BTreeMap::from([(SHAPES, updated)]))
            .expect("its keys are strings")
            + "\n";
        fs::write(file, text).map_err(|error| format!("the file can't be written: {error}"))
    }
}
