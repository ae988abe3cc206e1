//! The example as its users run it: arguments, output and exit code.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use disruptor_journal::{Journal, Options, tools};
use tempfile::TempDir;
use testkit::within;

const JANUARY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/flights-2013-01.csv");

/// A few columns of January's first flights and of one cancelled flight, and the expected table.
const SAMPLE: &str = "\
flight,dep_delay,carrier,origin
1545,2,UA,EWR
1141,2,AA,JFK
725,-1,B6,JFK
1696,-4,UA,EWR
4308,NA,EV,EWR
";
const SAMPLE_TABLE: &str = "\
carrier    flights  cancelled  mean dep delay (min)
AA               1          0                  2.00
B6               1          0                 -1.00
EV               1          1                    NA
UA               2          0                 -1.00
total            5          1                 -0.25
events=5 journaled=5 replicated=5 standby_agrees=true cancelled=1 mean_dep_delay=-0.2500
";

/// What a run has printed.
struct Ran {
    code: Option<i32>,
    out: String,
    err: String,
}

/// Runs the example with `directory` as its working and its temporary directory.
fn run(directory: &TempDir, arguments: &[&str]) -> Ran {
    let mut command = Command::new(testkit::example("flights"));
    command.args(arguments).current_dir(directory).env("TMPDIR", directory.path());
    let Output { status, stdout, stderr } = within("flights", move || command.output().expect("it starts"));
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    Ran { code: status.code(), out: text(stdout), err: text(stderr) }
}

fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

/// Runs `flights` on a file with this content.
fn flights(content: impl AsRef<[u8]>) -> Ran {
    let directory = scratch();
    fs::write(directory.path().join("table.csv"), content).expect("a file");
    run(&directory, &["table.csv"])
}

/// The rows of January's table, counted in the plainest way.
fn january() -> Vec<String> {
    let text = fs::read_to_string(JANUARY).expect("the data of January");
    let mut carriers = BTreeMap::<&str, [i64; 3]>::new();
    for line in text.lines().skip(1) {
        let fields: Vec<_> = line.split(',').collect();
        for carrier in [fields[9], "total"] {
            let [flights, cancelled, delay] = carriers.entry(carrier).or_default();
            *flights += 1;
            match fields[5].parse::<i64>() {
                Ok(minutes) => *delay += minutes,
                Err(_) => *cancelled += 1,
            }
        }
    }
    let row = |(carrier, [flights, cancelled, delay]): (_, [i64; 3])| {
        format!("{carrier} {flights} {cancelled} {:.2}", delay as f64 / (flights - cancelled) as f64)
    };
    carriers.into_iter().map(row).collect()
}

#[test]
fn january_without_arguments_is_counted_and_leaves_no_journal() {
    let directory = scratch();
    let ran = run(&directory, &[]);
    assert_eq!(ran.code, Some(0), "{}", ran.err);
    let lines: Vec<_> = ran.out.lines().collect();
    let rows: Vec<_> = lines[1..lines.len() - 1]
        .iter()
        .map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    assert_eq!(rows, january());
    assert_eq!(
        lines[lines.len() - 1],
        "events=27004 journaled=27004 replicated=27004 standby_agrees=true cancelled=521 \
         mean_dep_delay=10.0367"
    );
    assert!(ran.err.starts_with("27004 events in ") && ran.err.ends_with(" events/s\n"), "{}", ran.err);
    assert_eq!(fs::read_dir(&directory).expect("the directory").count(), 0, "the journal is deleted");
}

#[test]
fn journal_that_is_kept_gives_the_same_table() {
    let directory = scratch();
    let (kept, replayed) =
        (run(&directory, &[JANUARY, "--journal", "kept"]), run(&directory, &["--replay", "kept"]));
    let copies = "journaled=27004 replicated=27004 standby_agrees=true ";
    assert_eq!(replayed.out, kept.out.replace(copies, ""), "{}", replayed.err);

    let again = run(&directory, &["--journal=kept"]);
    assert!(again.err.starts_with("flights: cannot create kept for the journal: "), "{}", again.err);
}

#[test]
fn ordinary_spellings_of_a_file_give_the_same_table() {
    let utf16 = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
        "\u{feff}".encode_utf16().chain(SAMPLE.encode_utf16()).flat_map(bytes).collect()
    };
    let edited = |from: &str, to: &str| SAMPLE.replace(from, to).into_bytes();
    let quoted =
        SAMPLE.lines().map(|line| format!("\"{}\"\n", line.replace(',', "\",\""))).collect::<String>();
    for (spelling, content) in [
        ("as it is", SAMPLE.into()),
        ("byte-order mark", format!("\u{feff}{SAMPLE}").into()),
        ("UTF-16, little-endian", utf16(u16::to_le_bytes)),
        ("UTF-16, big-endian", utf16(u16::to_be_bytes)),
        (
            "a byte in a Windows code page",
            edited("JFK", "J?K").iter().map(|&b| if b == b'?' { 0xe9 } else { b }).collect(),
        ),
        ("CRLF", edited("\n", "\r\n")),
        ("old Mac line ends", edited("\n", "\r")),
        ("no last line end", SAMPLE.trim_end().into()),
        ("blank rows", edited("\n", "\n\n  \n,,,\n")),
        ("semicolons", edited(",", ";")),
        ("tabs", edited(",", "\t")),
        ("spaces after commas", edited(",", ", ")),
        ("a comma after each row", edited("\n", ",\n")),
        ("quotes", quoted.into()),
        ("separators, quotes and line ends in a field", edited("EWR", "\"Newark, \"\"NJ\"\"\n(EWR)\"")),
        ("titles", format!("Departures, January\n\n{SAMPLE}").into()),
        ("header in capitals, with spaces", edited("dep_delay,carrier", " Dep Delay , CARRIER ")),
        ("whole numbers with a point", edited(",2,", ",2.0,")),
        ("exponents", edited(",2,", ",2E+00,")),
        ("nothing for a missing number", edited("NA", "")),
    ] {
        let ran = flights(content);
        assert_eq!(ran.out, SAMPLE_TABLE, "{spelling}: {}", ran.err);
        assert_eq!(ran.code, Some(0), "{spelling}: {}", ran.err);
    }
}

#[test]
fn malformed_rows_are_named_and_the_others_counted() {
    let content =
        "A title\ncarrier,dep_delay,x\nUA,4,\nUA,late,\n\nUnited,1,\n\"A\nA\",-2,\nUA\nAA,,\nAA,\"1,301\",\n";
    for line_end in ["\n", "\r\n", "\r"] {
        let ran = flights(content.replace('\n', line_end));
        let last = "events=7 journaled=7 replicated=7 standby_agrees=true cancelled=1 \
                    mean_dep_delay=4.0000 malformed=5\n";
        assert!(ran.out.ends_with(last), "{}", ran.out);
        let (_speed, problems) = ran.err.split_once('\n').expect("several lines");
        let minutes = "write whole minutes such as 12 or -3, or NA if cancelled";
        let code = "write an airline code of two or three letters and digits";
        let expected = format!(
            "flights: malformed rows, which are not in the table: 5\n\
             table.csv, line 4: dep_delay is \"late\": {minutes}\n\
             table.csv, line 6: carrier is \"United\": {code}\n\
             table.csv, line 7: carrier is {:?}: {code}\n\
             table.csv, line 9: the header has 3 fields, and this row 1: \
             quote fields that contain a separator\n\
             table.csv, line 11: dep_delay is \"1,301\": {minutes}\n",
            format!("A{line_end}A"),
        );
        assert_eq!(problems, expected);
        assert_eq!(ran.code, Some(0));
    }
}

#[test]
fn unusable_input_is_refused_with_its_cause() {
    let directory = scratch();
    let file = |name: &str, content: &str| fs::write(directory.path().join(name), content).expect("a file");
    file("empty.csv", "");
    file("other.csv", "year,month,carrier\n2013,1,UA\n");
    file("twice.csv", "carrier,dep_delay,Carrier\nUA,1,AA\n");
    file("open.csv", "carrier,dep_delay,x\nUA,1,\nAA,2,\"x\nUA,3,\n");
    file("long.csv", &format!("carrier,dep_delay,x\nUA,1,\"{}", "x\n".repeat(100_000)));
    fs::create_dir(directory.path().join("nothing")).expect("a directory");
    let header = "is a header with one column `carrier` and one column `dep_delay`";
    for (arguments, code, cause) in [
        (&["missing.csv"][..], 2, "missing.csv: "),
        (&["nothing"], 2, "nothing: "),
        (&["empty.csv"], 2, header),
        (&["other.csv"], 2, header),
        (&["twice.csv"], 2, header),
        (&["open.csv"], 1, "open.csv: line 3: a quote is opened and not closed"),
        (&["long.csv"], 1, "long.csv: line 2: a quote is opened and not closed"),
        (&["--replay", "nothing"], 2, "nothing holds no journal"),
        (&["--replay", "nothing", "other.csv"], 2, "--replay reads the journal alone"),
        (&["--journal", "missing/journal"], 2, "cannot create missing/journal for the journal: "),
        (&["--fast"], 2, "invalid option '--fast'"),
        (&["--replay", "missing"], 2, "missing"),
        (&["--journal"], 2, "missing argument"),
    ] {
        let ran = run(&directory, arguments);
        assert!(ran.err.starts_with("flights: ") && ran.err.contains(cause), "{arguments:?}: {}", ran.err);
        assert_eq!((ran.code, ran.out.as_str()), (Some(code), ""), "{arguments:?}");
    }
}

/// Writes the sample as a journal in the first release's format, which prefixes each line with its line
/// number.
fn journal_of_sample(path: &Path) -> Journal {
    let mut journal = Options::new().segment_size(1 << 20).open(path).expect("a journal");
    for (number, line) in (1_u64..).zip(SAMPLE.lines()) {
        let event = [&number.to_le_bytes(), line.as_bytes()].concat();
        journal.append(&event, true).expect("it is written");
    }
    journal
}

#[test]
fn journal_of_the_first_release_is_replayed() {
    let directory = scratch();
    journal_of_sample(&directory.path().join("old")).close().expect("it is closed");
    let ran = run(&directory, &["--replay", "old"]);
    let copies = "journaled=5 replicated=5 standby_agrees=true ";
    assert_eq!(ran.out, SAMPLE_TABLE.replace(copies, ""), "{}", ran.err);
}

#[test]
fn torn_journal_gives_its_whole_events_and_a_damaged_one_none() {
    let directory = scratch();
    let path = directory.path().join("journal");
    drop(journal_of_sample(&path));
    let mut frames = Vec::new();
    tools::inspect(&path, |segment, offset, frame| {
        if frame.end() > frame.first {
            frames.push((segment.to_owned(), offset as usize, frame.size() as usize));
        }
    })
    .expect("a journal");
    let (segment, last, size) = frames.pop().expect("a frame for each event");
    let whole = fs::read(&segment).expect("the segment");

    let mut torn = whole.clone();
    torn[last + size / 2..].fill(0);
    fs::write(&segment, torn).expect("the segment");
    // It would show that this write was complete.
    fs::remove_file(path.join("progress")).expect("the progress file");
    let ran = run(&directory, &["--replay", "journal"]);
    assert!(ran.out.ends_with("events=4 cancelled=0 mean_dep_delay=-0.2500\n"), "{}{}", ran.out, ran.err);
    assert!(ran.err.contains(" was torn by a crash: "), "{}", ran.err);

    let mut damaged = whole;
    damaged[frames[1].1 + frames[1].2 - 9] ^= 0x10;
    fs::write(&segment, damaged).expect("the segment");
    let ran = run(&directory, &["--replay", "journal"]);
    assert!(ran.err.contains(" is damaged at offset "), "{}", ran.err);
    assert_eq!((ran.code, ran.out.as_str()), (Some(1), ""));
}
