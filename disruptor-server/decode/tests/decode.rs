//! The events that inputs decode to, in every encoding and however they are split into chunks.

mod fuzz;

use bytes::Bytes;
use disruptor_decode::{ContentType, Decoder, Events, Format, Options, decode};
use proptest::prelude::*;
use proptest::sample::select;

/// Returns the events decoded so far. Errors are included, prefixed with `!`.
fn drain(decoder: &mut Decoder) -> Vec<String> {
    let texts = |events: Events| events.iter().map(|it| String::from_utf8_lossy(it).into_owned()).collect();
    decoder.flat_map(|found| found.map_or_else(|error| vec![format!("!{error}")], texts)).collect()
}

fn in_chunks(bytes: &[u8], size: usize, options: &Options) -> Vec<String> {
    let (mut decoder, mut found) = (Decoder::new(options.clone()), Vec::new());
    for chunk in bytes.chunks(size) {
        decoder.push(Bytes::copy_from_slice(chunk));
        found.extend(drain(&mut decoder));
    }
    decoder.finish();
    found.extend(drain(&mut decoder));
    found
}

/// An expected error only has to match the start of the error message.
#[track_caller]
fn check_with(options: &Options, text: &str, expected: &[&str]) {
    let found = in_chunks(text.as_bytes(), usize::MAX, options);
    let fits = |(found, expected): (&String, &&str)| {
        found == expected || expected.starts_with('!') && found.starts_with(expected)
    };
    assert!(found.len() == expected.len() && found.iter().zip(expected).all(fits), "{text:?}: {found:#?}");
    let marked = format!("\u{FEFF}{text}");
    let little = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for bytes in [text.into(), little(&marked), big(&marked), marked.into_bytes()] {
        for size in [1, 2, 3, 7, usize::MAX] {
            assert_eq!(in_chunks(&bytes, size, options), found, "{bytes:?} in chunks of {size}");
        }
    }
}

#[track_caller]
fn check(format: Format, text: &str, expected: &[&str]) {
    check_with(&Options::new(format), text, expected);
}

/// Checks the decoded values of column `v` in a table with two columns.
#[track_caller]
fn check_column(separator: char, cells: &[&str], expected: &[&str]) {
    let rows: String = cells.iter().map(|cell| format!("x{separator}{cell}\n")).collect();
    let object = |value: &&str| match value.strip_prefix('!') {
        Some(_) => (*value).to_owned(),
        None => format!(r#"{{"k":"x","v":{value}}}"#),
    };
    let expected: Vec<_> = expected.iter().map(object).collect();
    let expected: Vec<_> = expected.iter().map(String::as_str).collect();
    check(Format::Csv, &format!("k{separator}v\n{rows}"), &expected);
}

#[test]
fn lines_arrays_and_values_are_the_same_events() {
    for text in [
        "{\"a\":1}\n{\"a\":\"ü😀\"}\n",
        "\r\n{\"a\":1}\r\n\r\n{\"a\":\"ü😀\"}",
        "{\"a\":1}\r{\"a\":\"ü😀\"}\r",
        "{\"a\":1}\n\u{FEFF}{\"a\":\"ü😀\"}\n",
        "[{\"a\":1},{\"a\":\"ü😀\"}]",
        "[{\"a\":1}]\n[{\"a\":\"ü😀\"}]\n",
        "[\r\n{\"a\":1}\r\n,\r\n{\"a\":\"ü😀\"}\r\n]\r\n",
    ] {
        for format in [Format::Json, Format::JsonOrNdjson] {
            check(format, text, &["{\"a\":1}", "{\"a\":\"ü😀\"}"]);
        }
    }
    check(Format::Json, "{\n\"a\": -1.5e+3}\n{\"a\"\n:2}", &["{ \"a\": -1.5e+3}", "{\"a\" :2}"]);
    check(Format::Json, "[\n12.5,-3e2,true]", &["12.5", "-3e2", "true"]);
    check(Format::Text, "a b\r\n\r\n{\n10%\r20%\n5", &["a b", "{", "10%\r20%", "5"]);
    check(Format::Text, "a\rb\r", &["a", "b"]);
}

#[test]
fn a_line_means_the_same_wherever_it_stands() {
    let parts = [("1", "1"), ("[2]", "[2]"), ("[{}]", "{}"), ("{\n\"a\":3}", "{ \"a\":3}"), ("[\n4]", "4")];
    for (first, second) in parts.iter().flat_map(|first| parts.iter().map(move |second| (first, second))) {
        check(Format::JsonOrNdjson, &format!("{}\n{}\n", first.0, second.0), &[first.1, second.1]);
    }
    let cut = "!line 3, column 1: this isn't JSON: key must be a string, in the value from line 2";
    check(Format::JsonOrNdjson, "1\n{\"a\":1,\n{}\n2\n", &["1", cut, "{}", "2"]);
}

#[test]
fn commas_in_or_above_column_names_hide_no_separator() {
    check(Format::Csv, ",,\n\"a\nb\";c\nx;y\n", &[r#"{"a\nb":"x","c":"y"}"#]);
    check(Format::Csv, "a, b\tc, d\nx, y\tz\n", &[r#"{"a, b":"x, y","c, d":"z"}"#]);
}

#[test]
fn a_quote_within_a_column_name_hides_no_separator() {
    check(Format::Csv, "3.5\" disks;price\n2;1,5\n", &[r#"{"3.5\" disks":2,"price":1.5}"#]);
}

#[test]
fn array_on_one_line_holds_events_if_the_format_or_its_elements_say_so() {
    check(Format::Json, "[1,2]\n", &["1", "2"]);
    check(Format::JsonOrNdjson, "[1,2]\n", &["[1,2]"]);
    check(Format::JsonOrNdjson, "[1,2]\n[3]\n", &["[1,2]", "[3]"]);
    check(Format::JsonOrNdjson, "[]\n", &[]);
    check(Format::NdjsonFile, "[{},{}]\n", &["[{},{}]"]);
    check(Format::NdjsonFile, "[{},\n{}]\n", &["{}", "{}"]);
    let long = format!("[{}{{}}]", "{},".repeat(50_000));
    let mut small = Options::new(Format::JsonOrNdjson);
    small.max_event_bytes = 10;
    assert_eq!(in_chunks(long.as_bytes(), 4096, &small), vec!["{}"; 50_001]);
}

#[test]
fn errors_have_their_location_and_decoding_continues_after_them() {
    let json = |text, expected| check(Format::JsonOrNdjson, text, expected);
    json("1\r\nx\r\n\r\n{\"a\":}\r\n3", &["1", "!line 2, column 1: this", "!line 4, column 6", "3"]);
    json("\n[info] starting\n{}\n", &["!line 2, column 2: this isn't JSON", "{}"]);
    json("[1] starting\n{}\n", &["!line 1, column 5", "{}"]);
    json("{\"cut\":1,\n{}\n{}\n", &["!line 2, column 1", "{}", "{}"]);
    json("[\n{},\n {]\n{}", &["{}", "!line 3, column 3"]);
    json("[\n{} {}]", &["{}", "!line 2, column 4: this isn't JSON: expected `,` or `]`"]);
    json("[\n{}\n{}\n", &["{}", "!line 3, column 1", "{}"]);
    json("[1,2\n[3,4]\n", &["!line 1, column 4", "[3,4]"]);
    json("{\n  \"a\": x,\n\"b\": 1\n}\n[3]\n", &["!line 2, column 8", "[3]"]);
    json("[\n{},", &["{}", "!line 2, column 4: this isn't JSON: the array isn't closed"]);
    let deep = "[".repeat(129) + &"]".repeat(129);
    check(Format::Ndjson, &deep, &["!line 1: this JSON is nested more than 128 levels deep"]);
    let mut small = Options::new(Format::Ndjson);
    small.max_event_bytes = 4;
    check_with(&small, "1\n123456789\n3\nx", &["1", "!line 2: this line has more than 4", "3", "!line 4"]);
}

#[test]
fn other_encodings_are_refused_with_their_name() {
    for (bytes, cause) in [
        (&b"{\0}\0"[..], "without a byte order mark"),
        (b"\xFF\xFE{\0\0\xD8}\0", "UTF-16, but isn't"),
        (b"\x1f\x8b\x08\0\0", "gzip"),
        (b"PK\x03\x04\x14", "xlsx"),
        (b"{}\n\"\xE4\"", "line 2, byte 2: this isn't UTF-8"),
    ] {
        let whole = Events::find(bytes.into(), ContentType::Missing, usize::MAX).expect_err(cause);
        let lines = decode(bytes.into(), Options::new(Format::Ndjson)).expect_err(cause);
        assert!(whole.to_string().contains(cause) && lines.to_string().contains(cause), "{whole}, {lines}");
    }
}

#[test]
fn whole_request_is_a_value_an_array_or_several_values() {
    let find = |text: &'static str| Events::find(text.into(), ContentType::Missing, usize::MAX);
    for text in ["[{\"a\":1}, 2]\n", "{\"a\":1}\r\n\r\n2\r\n", "\u{FEFF}{\"a\":1}\r2", "{\"a\":1}2"] {
        assert!(find(text).expect(text).iter().eq([&b"{\"a\":1}"[..], b"2"]), "{text}");
    }
    assert!(find("{}{}").expect("two").hint.expect("a hint").contains("--data-binary"));
    assert_eq!(find("{}\n{}").expect("two").hint, None);
    assert!(find("{\n\"a\": 1\r\n}").expect("one").iter().eq([b"{ \"a\": 1  }"]));
    assert!(find("2026-01-02").is_err() && find(" [ ] ").expect("an array").is_empty());
    assert!(find("// Monday\n{}\n").expect_err("no JSON").text.starts_with("line 1, column 1"));
    assert!(find("{\"a\":1}\n{\"a\":}").expect_err("invalid").text.starts_with("line 2, column 6"));
}

#[test]
fn last_line_without_a_break_counts_when_it_must_be_complete() {
    for (format, text, idle, flushed) in [
        (Format::JsonOrNdjson, "{}\n{}", 2, 0),
        (Format::JsonOrNdjson, "{}", 1, 0),
        (Format::JsonOrNdjson, "5\n1", 1, 1),
        (Format::Json, "[1,2]", 2, 0),
        (Format::Csv, "a\n1\n2", 1, 1),
        (Format::Text, "a\nb", 1, 1),
    ] {
        let mut decoder = Decoder::new(Options::new(format));
        decoder.push(text.into());
        decoder.idle();
        assert_eq!((drain(&mut decoder).len(), decoder.is_settled()), (idle, flushed == 0), "{text}");
        decoder.flush();
        assert_eq!((drain(&mut decoder).len(), decoder.is_settled()), (flushed, true), "{text}");
    }
}

#[test]
fn decoder_resumes_at_a_checkpoint() {
    let mut decoder = Decoder::new(Options::new(Format::JsonOrNdjson));
    decoder.push("\u{FEFF}1\r\n2\r\n[3".into());
    assert_eq!((drain(&mut decoder).len(), decoder.checkpoint()), (2, Some((2, 2))));
    let mut decoder = Decoder::resume(Options::new(Format::JsonOrNdjson), 2);
    decoder.push("[3]\nx\n".into());
    let found = drain(&mut decoder);
    assert!(found[0] == "[3]" && found[1].starts_with("!line 4,"), "{found:?}");
}

#[test]
fn rows_are_the_same_objects_however_the_table_is_saved() {
    let expected = [r#"{"side":"sell","price":1.5}"#, r#"{"side":"a, \"b\"","price":null}"#];
    for text in [
        "side,price\nsell,1.5\n\"a, \"\"b\"\"\",\n",
        "\r\nside;price\r\nsell;1,5\r\n\"a, \"\"b\"\"\";\r\n;\r\n",
        "sep=|\r\nside|price\nsell|1.5\n\"a, \"\"b\"\"\"|",
        "side\tprice\rsell\t1.5\ra, \"b\"\t\r",
        "side, \"price\",\nsell , 1.5,\n\"a, \"\"b\"\"\" , ,\n",
        "\"side\",\"price\"\n\"sell\",\"1.5\"\n\"a, \"\"b\"\"\",\"\"\n",
        "side,price\nsell,1.5\n\u{FEFF}side,price\n\"a, \"\"b\"\"\",\n",
    ] {
        check(Format::Csv, text, &expected);
    }
    check(Format::Csv, "email\na@example.com\n", &[r#"{"email":"a@example.com"}"#]);
    check(Format::Csv, "a\n\"\"\n\n2\n", &[r#"{"a":null}"#, r#"{"a":2}"#]);
    check(Format::Csv, "sep=;\na;b,c\nsep=;\na;b,c\n1;2\n", &[r#"{"a":1,"b,c":2}"#]);
    check(Format::Csv, ",a\n0,1\n", &[r#"{"index":0,"a":1}"#]);
    check(Format::Csv, "\"a,\nb\";c\n\"x\r\ny\";2\n", &[r#"{"a,\nb":"x\r\ny","c":2}"#]);
    check(Format::JsonOrNdjson, "side,price\n", &["!line 1, column 1: this isn't JSON"]);
}

#[test]
fn only_a_plain_number_becomes_a_number() {
    let numbers = ["", "5", "-0.25", "1.25E+01", "1e-05", ".5", "0.30000000000000004", "\"7\"", "1.200"];
    check_column(
        ',',
        &numbers,
        &["null", "5", "-0.25", "1.25E+01", "1e-05", "0.5", numbers[6], "7", "1.200"],
    );
    check_column(',', &["False", "TRUE"], &["false", "true"]);
    for code in ["12E3", "007", "4111111111111111", "+4930123456", "+4", "10.0.0.1", "1.2.3", "2026-01-02"] {
        check_column(';', &[code], &[&format!("\"{code}\"")]);
    }
}

#[test]
fn a_column_has_one_type_whichever_value_comes_first() {
    let refused = "!line 3: column `v`: `01234` is a string, but an earlier value is a number; correct one of \
                   them, or add `csv: {types: {v: string}}`";
    check_column(
        ',',
        &["12345", "01234", "+49301", "n/a", "6"],
        &["12345", refused, "!line 4", "!line 5", "6"],
    );
    check_column(',', &["tbd", "", "3"], &["\"tbd\"", "null", "!line 4: column `v`: `3` is a number, but"]);
    check_column(',', &["true", "1"], &["true", "!line 3: column `v`: `1` is a number, but"]);
    check_column(';', &["10.0.0.1", "10.100.200.123"], &["\"10.0.0.1\"", "\"10.100.200.123\""]);
    let mut options = Options::new(Format::Csv);
    options.csv.set_types("v:number").expect("valid");
    check_with(
        &options,
        "v\nn/a\n+5\ntbd\n",
        &[r#"{"v":null}"#, r#"{"v":5}"#, "!line 4: column `v`: `tbd` isn't"],
    );
}

#[test]
fn a_number_that_two_notations_read_differently_is_refused() {
    check_column(';', &["12,5", "0.125", "7"], &["12.5", "0.125", "7"]);
    for separator in [';', '\t', '|'] {
        check_column(separator, &["12,5", "1.200"], &["12.5", "!line 3: column `v`: `1.200` can have a"]);
    }
    check_column(',', &["\"1,250\""], &["!line 2: column `v`: `1,250` can have a decimal mark or"]);
    check_column(',', &["\"1,2\""], &["!line 2: column `v`: `1,2` has a decimal comma"]);
    for grouped in ["100,200,300", "555 123 456", "1,200.75"] {
        check_column(';', &[grouped], &[&format!("!line 2: column `v`: `{grouped}` can be a number or")]);
    }
    let mut options = Options::new(Format::Csv);
    options.csv.set_decimal("comma".parse().expect("valid"));
    let expected = [r#"{"a":1200,"b":1200.75}"#, "!line 3: column `a`: `1.5` has a decimal point"];
    check_with(&options, "a;b\n1.200;1 200,75\n1.5;2\n", &expected);
}

#[test]
fn a_table_that_an_earlier_release_has_begun_keeps_its_types() {
    let stored = r#"{"columns":[["sku","string"],["2026","number"]],"separator":59,"mark":"comma","quotes_all":false}"#;
    let mut options = Options::new(Format::Csv);
    options.csv.set_stored(serde_json::from_str(stored).expect("a schema"));
    let expected = [r#"{"sku":"A1","2026":12.5}"#, r#"{"sku":"7","2026":1200}"#, "!line 4"];
    check_with(&options, "sku;2026\nA1;12,5\n7;1.200\n8;n/a\n", &expected);
}

#[test]
fn options_say_what_is_meant() {
    let mut options = Options::new(Format::Csv);
    options.csv.set_types("zip:string, a, b:c:number").expect("valid");
    options.csv.set_decimal("comma".parse().expect("valid"));
    options.csv.set_separator("^").expect("valid");
    check_with(&options, "zip^a, b:c^n\n12345^\"007\"^1.200\n", &[r#"{"zip":"12345","a, b:c":7,"n":1200}"#]);
    check_with(&options, "zip^n\n1^2\n", &["!line 1: a type is given for `a, b:c`, but there is no such"]);
    let mut options = Options::new(Format::Csv);
    options.csv.set_types("*:string").expect("valid");
    check_with(&options, "a;b\n1.200;\n", &[r#"{"a":"1.200","b":""}"#]);
    assert!(options.csv.set_types("zip:int").is_err() && options.csv.set_separator("ab").is_err());
}

#[test]
fn malformed_rows_are_refused_and_swallow_no_others() {
    let (first, last) = (r#"{"a":"x","b":1}"#, r#"{"a":"z","b":3}"#);
    for row in ["\"y,2", "\"y\"y,2", " \"y,y\",2"] {
        for end in ["z,3", "\"z\",3\n"] {
            let text = format!("a,b\r\nx,1\r\n{row}\r\n{end}");
            check(Format::Csv, &text, &[first, "!line 3: a quote isn't closed", last]);
        }
    }
    let text = "a,b\n\"x\ny\",1,2\ny\nz,3";
    check(Format::Csv, text, &["!line 2: the header has 2 columns, but this row has 3", "!line 4", last]);
    check(Format::Csv, "Orders\na;b\n", &["!line 2: the header has 1 column, but this row has separators"]);
    check(Format::Csv, "a,a\n1,2\n", &["!line 1: two columns are named `a`"]);
    check(Format::Csv, "a,,b\n", &["!line 1: column 2 has no name"]);
    check(Format::Csv, "x,2\ny,4\n", &["!line 1: the CSV seems to have no header: `2` is a number"]);
    check(Format::Csv, "a,b\nb,a\nq,p\n", &["!line 2: this row repeats the header"]);
    let mut small = Options::new(Format::Csv);
    small.max_event_bytes = 8;
    check_with(&small, "a,b\n\"y,2\nx,1\nz,3\n", &["!line 2: this row has more than 8", first, last]);
}

#[test]
fn table_that_expands_a_lot_comes_in_batches_or_is_refused() {
    let mut small = Options::new(Format::Csv);
    small.max_event_bytes = 8;
    let table = format!("longname\n{}", "1\n".repeat(100));
    check_with(&small, &table, &[r#"{"longname":1}"#; 100]);
    assert!(decode(table.into(), small).expect_err("too large").text.contains("more than 128 bytes"));
}

#[test]
fn table_without_a_header_continues_its_predecessor() {
    let mut options = Options::new(Format::Csv);
    let mut decoder = Decoder::new(options.clone());
    decoder.push("sku;price\nA1;12,5\n".into());
    drain(&mut decoder);
    options.csv.set_predecessor(decoder.schema().expect("a table"));
    check_with(&options, "B7;1,2\n", &[r#"{"sku":"B7","price":1.2}"#]);
    check_with(&options, "sku;cost\n7;1\n", &[r#"{"sku":7,"cost":1}"#]);
    check_with(&options, "id;cost\n7;1\n", &[r#"{"id":7,"cost":1}"#]);
}

#[test]
fn file_names_promise_formats() {
    for name in ["a.csv", "A.TSV", "a.csv.1", "a.csv-20260102.gz", "a.2.csv.zst", "a.csv.2026-01-02"] {
        assert_eq!(Format::of_file(name), Some(Format::Csv), "{name}");
    }
    for name in ["csv", "a.log.1", "a.csv.txt"] {
        assert_eq!(Format::of_file(name), None, "{name}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// This also checks that no input causes a panic, and that every event is JSON.
    #[test]
    fn chunks_make_no_difference_to_any_text(
        format in select(&[Format::Ndjson, Format::Json, Format::Csv, Format::Text, Format::JsonOrNdjson][..]),
        start in select(&["", "a,b\n", "a;b\r\n", "[\n", "{\n"][..]),
        pieces in prop::collection::vec(select(&[
            "\n", "\n", "\r", "\r\n", ",", ";", "\"", "\"a\"", "\"a\":", " ", "1", "0", ".", "e", "-", "ü",
            "{}", "{", "}", "[", "]", "true", "\u{FEFF}",
        ][..]), 0..14),
        size in 1_usize..6,
    ) {
        let (text, options) = (format!("{start}{}", pieces.concat()), Options::new(format));
        let found = in_chunks(text.as_bytes(), usize::MAX, &options);
        prop_assert_eq!(&in_chunks(text.as_bytes(), size, &options), &found, "{:?}", text);
        for event in found.iter().filter(|it| format != Format::Text && !it.starts_with('!')) {
            prop_assert!(disruptor_decode::is_value(event.as_bytes()), "{text:?}: {event}");
        }
    }
}
