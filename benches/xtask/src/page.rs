//! The page `target/benchmarks.md`: a template that is filled with tables and charts of the figures.

mod aims;
mod growth;
mod latency;
mod memory;
mod ratios;
mod runs;
mod threads;
mod throughput;

use std::fs;
use std::path::Path;

use crate::contenders::place;
use crate::figures::Figures;
use runs::Runs;

/// The page, the directory of its charts, and its figures, relative to the root of the project.
pub(crate) const PAGE: &str = "target/benchmarks.md";
pub(crate) const CHARTS: &str = "target/benchmarks";
pub(crate) const FIGURES: &str = "target/benchmarks/figures.json";

const TEMPLATE: &str = include_str!("page/benchmarks.md");

/// The text for one placeholder in the template, and the charts that it references, as file names and SVG.
#[derive(Default)]
struct Piece {
    text: String,
    charts: Vec<(String, String)>,
}

impl Piece {
    /// Adds a chart to the end of the text.
    fn show(&mut self, name: &str, title: &str, svg: String) {
        self.text += &format!("![{title}](benchmarks/{name}.svg)\n\n");
        self.charts.push((format!("{name}.svg"), svg));
    }
}

/// Writes the page and its charts.
///
/// # Errors
/// The error names the file that can't be written, and includes the OS error.
pub(crate) fn write(root: &Path, figures: &Figures) -> Result<(), String> {
    let (page, charts) = render(figures);
    let folder = root.join(CHARTS);
    fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let files = charts.into_iter().map(|(name, svg)| (folder.join(name), svg));
    for (place, text) in files.chain([(root.join(PAGE), page)]) {
        fs::write(&place, text).map_err(|error| format!("{}: {error}", place.display()))?;
    }
    Ok(())
}

/// The page, and its charts.
fn render(figures: &Figures) -> (String, Vec<(String, String)>) {
    let (mut page, mut charts) = (TEMPLATE.to_owned(), Vec::new());
    for (name, piece) in pieces(figures) {
        page = page.replace(&format!("{{{{{name}}}}}"), piece.text.trim_end());
        charts.extend(piece.charts);
    }
    (page, charts)
}

/// The template's placeholders and their contents, in page order.
fn pieces(figures: &Figures) -> Vec<(&'static str, Piece)> {
    let runs = Runs::of(figures);
    let mut pieces = vec![
        ("throughput", throughput::piece(figures.throughput.as_ref(), &runs)),
        ("ratios", throughput::ratios(figures.throughput.as_ref())),
    ];
    pieces.extend(latency::pieces(figures.latency.as_ref(), &runs));
    pieces.push(("threads", threads::piece(figures.threads.as_ref(), &runs)));
    pieces.extend(growth::pieces(figures.growth.as_ref(), &runs));
    pieces.push(("memory", memory::piece(figures.memory.as_ref(), &runs)));
    pieces.push(("runs", Piece { text: runs.table(), charts: Vec::new() }));
    pieces.push(("aims", Piece { text: aims::table(figures), charts: Vec::new() }));
    pieces
}

/// The tables to print for a run that writes no files. Sections that weren't measured are omitted.
pub(crate) fn tables(figures: &Figures) -> String {
    let mut text = String::new();
    for (name, piece) in pieces(figures) {
        let measured = name != "aims" || figures.throughput.is_some() || figures.latency.is_some();
        if measured && !piece.text.starts_with(NOT_MEASURED) {
            text += &format!("# {name}\n\n{}\n\n", piece.text.trim_end());
        }
    }
    // Omit the links to charts, because no chart files were written.
    text.lines().filter(|line| !line.starts_with("![")).fold(String::new(), |text, line| text + line + "\n")
}

const NOT_MEASURED: &str = "Not measured yet";

/// The placeholder text for a section that wasn't measured.
fn not_measured(section: &str) -> Piece {
    let text = format!("{NOT_MEASURED}: `cargo xtask bench --sections {section}`.\n");
    Piece { text, charts: Vec::new() }
}

/// The distinct contenders of a table, in the order that all tables use.
fn contenders<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let mut contenders: Vec<&str> = names.into_iter().collect();
    contenders.sort_by_key(|contender| (place(contender), *contender));
    contenders.dedup();
    contenders
}

/// A row of a Markdown table.
fn row(cells: impl IntoIterator<Item = String>) -> String {
    let cells: Vec<String> = cells.into_iter().collect();
    format!("| {} |\n", cells.join(" | "))
}

/// The head of a Markdown table, and the rule below it.
fn head(cells: impl IntoIterator<Item = String>) -> String {
    let cells: Vec<String> = cells.into_iter().collect();
    let rule = "|---".repeat(cells.len());
    row(cells) + &rule + "|\n"
}

/// Adds a paragraph.
fn paragraph(text: &mut String, added: &str) {
    if !text.is_empty() && !text.ends_with("\n\n") {
        text.push('\n');
    }
    text.push_str(added);
    text.push_str("\n\n");
}

#[cfg(test)]
mod tests;
