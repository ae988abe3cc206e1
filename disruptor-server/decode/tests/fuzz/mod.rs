//! Mutations of valid input in every format, encoding and compression.

mod check;

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;

#[test]
fn mutated_input_gives_json_or_errors_however_it_is_split() {
    let texts = [
        "{\"a\": [1.5e-3, null, \"x\\u00e9\\n\"], \"b\": {}}\r\n\r\n{\"ü😀\": true}\n",
        "[\n {\"a\": -0},\n {\"b\": [false]}\n]\n[1]",
        "{\n\"a\": 1\n} {\"a\":\n\"2\"}",
        "id,price,note\n1,2.50,\"a \"\"b\"\"\nc\"\n007,-1e3,\n",
        "sep=;\r\nside;price;ok\r\nsell;1.234,5;TRUE\r\nbuy;;false",
        "a\tb\n1\t2\n",
    ];
    let mut inputs = Vec::from(texts.map(|text| text.as_bytes().to_vec()));
    inputs.push(format!("\u{feff}{}", texts[0]).encode_utf16().flat_map(u16::to_le_bytes).collect());
    inputs.push(format!("\u{feff}{}", texts[3]).encode_utf16().flat_map(u16::to_be_bytes).collect());
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(texts[0].as_bytes()).expect("written");
    inputs.push(gzip.finish().expect("compressed"));
    inputs.push(zstd::encode_all(texts[3].repeat(3).as_bytes(), 1).expect("compressed"));
    let with_selectors = |input: &Vec<u8>| [0, 7, 14, 21, 4, 11, 10].map(|it| [&[it][..], input].concat());
    testkit::fuzz(&inputs.iter().flat_map(with_selectors).collect::<Vec<_>>(), 4_000, check::check);
}
