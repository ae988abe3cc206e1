//! What a program says about its contract, and the test against a file.
//!
//! Each type of the contract is a *part* with a name, such as `input`. The fields of `Contract`, such as
//! `input`, hold the schemas that a server publishes. `Contract::add` registers the schema that is stored
//! with the data, and compared between builds. A `History` holds the stored schemas of all builds so far.

use std::env;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use schemars::{JsonSchema, SchemaGenerator};

use super::builder::Builder;
use crate::base::declaration::{Declaration, Keeps};
use crate::handler::state::State;
use crate::stored::contract::{
    Direction, History, INPUT, RAW_INPUT, Rollback, STATE_PREFIX, StoredSchema, StoredType,
};

fn as_json<T: JsonSchema>(direction: Direction) -> StoredType {
    StoredType::of::<T>(None, direction)
}

/// Reads the types that a contract's file records. A missing file records none.
fn read_history(file: &Path) -> Result<History, String> {
    let text = match fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(History::default()),
        // The file isn't UTF-8.
        Err(error) if error.kind() == ErrorKind::InvalidData => return Err(damaged(&error)),
        Err(error) => return Err(format!("the file can't be read: {error}")),
    };
    // An editor may have added a byte order mark.
    serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| damaged(&error))
}

fn damaged(error: &dyn std::fmt::Display) -> String {
    format!("this isn't a contract in UTF-8 ({error}): restore the file from version control")
}

/// The contract. A server publishes these schemas as OpenAPI. They are also stored with the data, and a later
/// build doesn't start unless its types can read what all earlier ones have written.
impl<D: Declaration> Builder<D> {
    /// Adds the input and the reply to the contract.
    pub fn schemas(mut self) -> Self
    where
        D::Input: StoredSchema,
        D::Reply: StoredSchema,
    {
        let contract = &mut self.config.contract;
        contract.input = Some(SchemaGenerator::subschema_for::<D::Input>);
        contract.reply = Some(SchemaGenerator::subschema_for::<D::Reply>);
        contract.add(INPUT, D::Input::stored_type);
        contract.add("reply", D::Reply::stored_type);
        self
    }

    /// Declares that the input's bytes or text hold a `T` as JSON. Use this if a stage parses the input.
    pub fn raw_input_schema<T: JsonSchema>(mut self) -> Self
    where
        D::Input: AsRef<[u8]>,
    {
        self.config.contract.raw_input = Some(SchemaGenerator::subschema_for::<T>);
        // The contract asks for two schemas: what a type writes, and what it can read. But clients write this
        // input, and may send anything that `T` can read. So use `Direction::Read` for both.
        self.config.contract.add(RAW_INPUT, |_direction| as_json::<T>(Direction::Read));
        self
    }

    /// Adds the type of the [outputs](crate::Context::emit) to the contract. For several types, use an enum.
    pub fn output_schema<T: StoredSchema>(mut self) -> Self {
        self.config.contract.output = Some(SchemaGenerator::subschema_for::<T>);
        let is_stored_as_json = matches!(T::stored_type(Direction::Written), StoredType::Json(_));
        // Only outputs in another format need a conversion to JSON.
        self.config.contract.output_as_json = if is_stored_as_json { None } else { Some(T::write_json) };
        self.config.contract.add("output", T::stored_type);
        self
    }

    /// Adds the type of the [messages](crate::Context::send) to the contract. For several types, use an enum.
    pub fn message_schema<T: JsonSchema>(mut self) -> Self {
        self.config.contract.message = Some(SchemaGenerator::subschema_for::<T>);
        self.config.contract.add("message", as_json::<T>);
        self
    }

    /// Adds a stage's state to the contract, as in `state_schema::<Lots, _>()`. Its schema isn't published.
    pub fn state_schema<S: State + JsonSchema, const STAGE: usize>(mut self) -> Self
    where
        D: Keeps<S, STAGE>,
    {
        let name = format!("{STATE_PREFIX}{}", D::STAGES[STAGE].name);
        // `layout` gives the order of the fields if the state is saved with the binary codec, and `None` for
        // JSON.
        self.config.contract.add(&name, |direction| StoredType::of::<S>(S::layout(), direction));
        self
    }

    /// Allows a change of a type that the contract would refuse. `path` is the path in the error message.
    ///
    /// Use this if the build can read the old data after all, as with `#[serde(alias)]`, or if no such data
    /// is stored. Later builds don't need this setting.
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
        let may_write = !is_in_ci;
        if let Err(reason) = self.check_contract(file.as_ref(), may_write) {
            panic!("{}: {reason}", file.as_ref().display());
        }
    }

    /// Checks that this build can read data of every type that `file` records. If the build has new types,
    /// this adds them to the file, or fails if `may_write` is false.
    fn check_contract(&self, file: &Path, may_write: bool) -> Result<(), String> {
        if self.config.contract.parts.is_empty() {
            return Err("the service has no contract: call `schemas` on its builder".to_owned());
        }
        let stored = read_history(file)?;
        let mut updated = stored.clone();
        // In the file, each part of the contract, such as `input`, is simply stored under its name.
        let key_of_part = str::to_owned;
        // `admit` adds this build's types, and fails if they can't read an earlier type's data. A test has no
        // stored data to try. So if the build goes back to an earlier type, `JudgedByTypes` decides from the
        // schemas alone.
        updated.admit(&self.config.contract, key_of_part, Rollback::JudgedByTypes)?;
        if updated == stored {
            return Ok(());
        }
        if !may_write {
            return Err(
                "the file lacks this build's types: run this test without `CI`, and commit the file".into()
            );
        }
        let text = serde_json::to_string_pretty(&updated).expect("its keys are strings") + "\n";
        fs::write(file, text).map_err(|error| format!("the file can't be written: {error}"))
    }
}
