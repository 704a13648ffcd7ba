//! Tables of numbers in CSV files.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Context;

/// A header and rows. Notes, which start with `#`, may precede the header.
#[derive(Debug, Clone, Default)]
pub struct Table {
    notes: Vec<String>,
    columns: Vec<String>,
    rows: Vec<Vec<String>>,
}

/// A row with its column names.
#[derive(Debug, Clone, Copy)]
pub struct Row<'a> {
    columns: &'a [String],
    fields: &'a [String],
}

impl Row<'_> {
    /// A field, or the empty string if the column does not exist.
    #[must_use]
    pub fn text(&self, column: &str) -> &str {
        let place = self.columns.iter().position(|name| name == column);
        place.and_then(|place| self.fields.get(place)).map_or("", String::as_str)
    }

    /// A numeric field, or `None` if it is empty.
    #[must_use]
    pub fn number(&self, column: &str) -> Option<f64> {
        self.text(column).parse().ok()
    }
}

impl Table {
    /// A table with these columns and no rows.
    #[must_use]
    pub fn new(columns: &[&str]) -> Self {
        Self { columns: columns.iter().map(|name| (*name).to_owned()).collect(), ..Self::default() }
    }

    /// Adds a note, unless it is already present.
    pub fn note(&mut self, text: &str) {
        if self.notes().all(|note| note != text) {
            self.notes.push(text.to_owned());
        }
    }

    /// The notes.
    pub fn notes(&self) -> impl Iterator<Item = &str> {
        self.notes.iter().map(String::as_str)
    }

    /// Adds a row. No field may contain a comma or a newline.
    ///
    /// # Errors
    /// If the number of fields differs from the header's.
    pub fn row(&mut self, fields: &[&dyn std::fmt::Display]) -> anyhow::Result<()> {
        let columns = self.columns.len();
        anyhow::ensure!(fields.len() == columns, "{} fields under {columns} columns", fields.len());
        self.rows.push(fields.iter().map(ToString::to_string).collect());
        Ok(())
    }

    /// Adds the notes and rows of another table.
    ///
    /// # Errors
    /// If its columns differ.
    pub fn append(&mut self, other: Self) -> anyhow::Result<()> {
        anyhow::ensure!(other.columns == self.columns, "the tables have different columns; run with --anew");
        other.notes().for_each(|note| self.note(note));
        self.rows.extend(other.rows);
        Ok(())
    }

    /// Its rows, in order.
    pub fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.rows.iter().map(|fields| Row { columns: &self.columns, fields })
    }

    /// The distinct numbers in a column, in ascending order.
    #[must_use]
    pub fn values(&self, column: &str) -> Vec<f64> {
        let mut values: Vec<f64> = self.rows().filter_map(|row| row.number(column)).collect();
        values.sort_by(f64::total_cmp);
        values.dedup();
        values
    }

    /// Describes the number of runs, for a plot's footnote.
    #[must_use]
    pub fn runs(&self) -> String {
        match self.values("round").len() {
            1 => "one run".to_owned(),
            rounds => format!("medians of {rounds} runs, with minimum and maximum"),
        }
    }

    /// Writes the table to a file atomically.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        let mut text = String::new();
        for note in &self.notes {
            writeln!(text, "# {note}")?;
        }
        for fields in std::iter::once(&self.columns).chain(&self.rows) {
            writeln!(text, "{}", fields.join(","))?;
        }
        let beside = path.with_extension("new");
        let written = fs::write(&beside, text).and_then(|()| fs::rename(&beside, path));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Reads a file written by [`Table::save`].
    ///
    /// # Errors
    /// If the file cannot be read or has no header.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let notes = text.lines().filter_map(|line| line.strip_prefix("# ")).map(str::to_owned).collect();
        let mut lines = text.lines().filter(|line| !line.starts_with('#'));
        let fields = |line: &str| line.split(',').map(str::to_owned).collect::<Vec<_>>();
        let columns = fields(lines.next().with_context(|| format!("{} is empty", path.display()))?);
        Ok(Self { notes, columns, rows: lines.map(fields).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::Table;

    /// Regression: a run that resumed after an upgrade listed only the later version.
    #[test]
    fn a_combined_table_keeps_the_notes_of_all_parts() {
        let mut all = Table::new(&["round"]);
        for (round, version) in [(1, "version: a"), (1, "version: a"), (2, "version: b")] {
            let mut part = Table::new(&["round"]);
            part.note(version);
            part.row(&[&round]).unwrap();
            all.append(part).unwrap();
        }
        assert_eq!(all.notes().collect::<Vec<_>>(), ["version: a", "version: b"]);
        assert!(all.runs().starts_with("medians of 2 runs"));
    }

    #[test]
    fn a_saved_table_can_be_loaded() {
        let path = std::env::temp_dir().join(format!("sustain-table-{}.csv", std::process::id()));
        let mut table = Table::new(&["load", "pause_ms"]);
        table.note("made for a test");
        table.row(&[&800, &2.5]).unwrap();
        table.row(&[&"none", &""]).unwrap();
        table.save(&path).unwrap();
        let read = Table::load(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let rows: Vec<_> = read.rows().map(|row| (row.number("load"), row.number("pause_ms"))).collect();
        assert_eq!(rows, [(Some(800.0), Some(2.5)), (None, None)]);
        assert_eq!(read.rows().next().unwrap().text("unheard-of"), "");
    }
}
