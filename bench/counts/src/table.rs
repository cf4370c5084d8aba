//! The counts for one transaction under each load, as text, and their comparison with the recorded counts.

use std::fmt::Write as _;

/// The names of the counts, in the order of [`Counts`].
pub(crate) const COLUMNS: [&str; 7] =
    ["instructions", "system_calls", "allocations", "copied_bytes", "frames", "written_bytes", "header_bytes"];

/// The part by which a count may exceed its recorded value.
const TOLERANCE: f64 = 0.03;

/// Half of the last digit that a table shows.
const ROUNDING: f64 = 0.0005;

pub(crate) type Counts = [f64; COLUMNS.len()];

/// Formats rows with their names, below a line with the names of the columns.
pub(crate) fn format(title: &str, rows: &[(String, Counts)]) -> String {
    let mut text = format!("{title:<24}");
    for column in COLUMNS {
        let _ = write!(text, "{column:>14}");
    }
    for (name, counts) in rows {
        let _ = write!(text, "\n{name:<24}");
        for count in counts {
            let _ = write!(text, "{count:>14.3}");
        }
    }
    text + "\n"
}

/// Finds a row in the text of [`format`].
fn find(table: &str, name: &str) -> Option<Counts> {
    let mut lines = table.lines().map(str::split_whitespace);
    if !lines.next()?.skip(1).eq(COLUMNS) {
        return None;
    }
    let row = lines.find_map(|mut words| (words.next()? == name).then_some(words))?;
    let counts: Option<Vec<f64>> = row.map(|word| word.parse().ok().filter(|count: &f64| count.is_finite())).collect();
    counts?.try_into().ok()
}

/// The counts that differ from the recorded counts by more than the tolerance, each as a line for the user.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub(crate) risen: Vec<String>,
    pub(crate) fallen: Vec<String>,
}

/// Compares rows with a recorded table. Fails with the name of a row that the table lacks.
pub(crate) fn compare<'a>(rows: &'a [(String, Counts)], recorded: &str) -> Result<Changes, &'a str> {
    let mut changes = Changes::default();
    for (name, counts) in rows {
        let before = find(recorded, name).ok_or(name.as_str())?;
        for (column, (now, before)) in COLUMNS.iter().zip(counts.iter().zip(before)) {
            let line = format!("{name}: {column} {now:.3}, recorded {before:.3}");
            if *now > before * (1.0 + TOLERANCE) + ROUNDING {
                changes.risen.push(line);
            } else if *now < before * (1.0 - TOLERANCE) - ROUNDING {
                changes.fallen.push(line);
            }
        }
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(counts: Counts) -> [(String, Counts); 1] {
        [("alone".to_owned(), counts)]
    }

    #[test]
    fn only_changes_beyond_three_percent_are_reported() {
        let recorded = format("load", &rows([1000.0, 100.0, 0.0, 1000.0, 1.0 / 256.0, 80.0, 10.0]));
        let measured = rows([1029.0, 103.1, 1.0 / 256.0, 969.0, 1.0 / 256.0, 80.0, 9.8]);
        let changes = compare(&measured, &recorded).expect("the row is recorded");
        let risen = ["alone: system_calls 103.100, recorded 100.000", "alone: allocations 0.004, recorded 0.000"];
        assert_eq!(changes.risen, risen);
        assert_eq!(changes.fallen, ["alone: copied_bytes 969.000, recorded 1000.000"]);
    }

    #[test]
    fn damaged_record_is_no_pass() {
        let measured = rows([1.0; COLUMNS.len()]);
        let recorded = format("load", &measured);
        assert_eq!(compare(&measured, &recorded), Ok(Changes::default()));
        for (from, to) in [("alone", "other"), ("frames", "fames"), ("1.000\n", "\n"), ("1.000\n", "NaN\n")] {
            assert_eq!(compare(&measured, &recorded.replace(from, to)), Err("alone"), "{to}");
        }
    }
}
