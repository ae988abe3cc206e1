//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use lexopt::prelude::*;

use crate::Outcome;
use crate::plan::{Load, Side};

const USAGE: &str = "\
usage: ledger-bench PROGRAM [DIRECTORY [ROUNDS [SECONDS]]] [OPTIONS]

  PROGRAM          a release build of examples/ledger
  DIRECTORY        where the servers write [default: .]
  ROUNDS, SECONDS  how often and how long each row is measured [default: 5, 1.5]
  --nodes LIST     of 1,3
  --sides LIST     of ours,user,other,sending,silent,peer,floor
  --loads LIST     of 1,64,1024,http-1,http-64,failover,http-failover
  --other PROGRAM  a second build of examples/ledger, for the side `other`. Three nodes need its --peers,
                   and loads without HTTP need its client protocol

By default, a list has all its values.";

pub(crate) struct Options {
    pub(crate) program: PathBuf,
    pub(crate) other: Option<PathBuf>,
    pub(crate) directory: PathBuf,
    pub(crate) rounds: usize,
    pub(crate) length: Duration,
    pub(crate) nodes: Vec<usize>,
    pub(crate) sides: Vec<Side>,
    pub(crate) loads: Vec<Load>,
}

impl Options {
    /// Prints the usage and exits if the arguments ask for it, or name no program.
    pub(crate) fn parse() -> Outcome<Self> {
        let (mut parser, mut values, mut other) = (lexopt::Parser::from_env(), Vec::new(), None);
        let (mut nodes, mut sides, mut loads) = (vec![1, 3], None, Load::ALL.to_vec());
        while let Some(argument) = parser.next()? {
            match argument {
                Long("nodes") => nodes = choose(&mut parser, &[1, 3], usize::to_string)?,
                Long("sides") => sides = Some(choose(&mut parser, &Side::ALL, |it| it.name().to_owned())?),
                Long("loads") => loads = choose(&mut parser, &Load::ALL, |it| it.name.to_owned())?,
                Long("other") => other = Some(existing(&parser.value()?.string()?)?),
                Long("help") | Short('h') => exit_with_usage(0),
                Value(value) if values.len() < 4 => values.push(value.string()?),
                _ => return Err(argument.unexpected().into()),
            }
        }
        let Some(program) = values.first() else { exit_with_usage(2) };
        let value = |index: usize, default| values.get(index).map_or(default, String::as_str);
        let available = || Side::ALL.into_iter().filter(|it| *it != Side::Other || other.is_some()).collect();
        Ok(Self {
            program: existing(program)?,
            directory: existing(value(1, "."))?,
            rounds: value(2, "5").parse()?,
            length: Duration::try_from_secs_f64(value(3, "1.5").parse()?)?,
            sides: sides.unwrap_or_else(available),
            other,
            nodes,
            loads,
        })
    }
}

fn exit_with_usage(code: i32) -> ! {
    eprintln!("{USAGE}");
    std::process::exit(code)
}

fn existing(path: &str) -> Outcome<PathBuf> {
    Ok(std::fs::canonicalize(path).map_err(|error| format!("{path}: {error}"))?)
}

/// Reads an option's list of names, which are separated by commas.
fn choose<T: Copy>(parser: &mut lexopt::Parser, all: &[T], name: fn(&T) -> String) -> Outcome<Vec<T>> {
    let names: Vec<_> = all.iter().map(name).collect();
    let find = |word: &str| match names.iter().position(|name| name == word) {
        Some(index) => Ok(all[index]),
        None => Err(format!("`{word}` is none of {}", names.join(",")).into()),
    };
    parser.value()?.string()?.split(',').map(find).collect()
}
