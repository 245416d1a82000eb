//! The table of results and their targets.

use std::time::Duration;

/// Samples of one quantity.
#[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Samples(Vec<f64>);

impl Samples {
    pub(crate) fn add(&mut self, value: f64) {
        self.0.push(value);
    }

    pub(crate) fn add_ms(&mut self, duration: Duration) {
        self.add(duration.as_secs_f64() * 1e3);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The value below which this share of the samples lies. NaN if there are no samples.
    pub(crate) fn quantile(&self, share: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let at = ((sorted.len() as f64 - 1.0) * share).round().max(0.0) as usize;
        sorted.get(at).copied().unwrap_or(f64::NAN)
    }

    pub(crate) fn p50(&self) -> f64 {
        self.quantile(0.5)
    }

    pub(crate) fn p99(&self) -> f64 {
        self.quantile(0.99)
    }

    /// The smallest and the largest sample.
    pub(crate) fn range(&self) -> (f64, f64) {
        (self.quantile(0.0), self.quantile(1.0))
    }
}

struct Row {
    name: String,
    value: String,
    target: String,
    result: String,
}

/// The results of one run.
#[derive(Default)]
pub(crate) struct Report {
    rows: Vec<Row>,
    missed_targets: usize,
}

impl Report {
    /// Adds a value without a target.
    pub(crate) fn add(&mut self, name: &str, value: String) {
        self.push(name, value, String::new(), String::new());
    }

    /// Adds a value that must not exceed its target.
    pub(crate) fn at_most(
        &mut self,
        name: &str,
        value: String,
        measured: f64,
        target: f64,
        target_text: &str,
    ) {
        self.compare(name, value, measured <= target, measured / target, &format!("≤ {target_text}"));
    }

    /// Adds a value that must reach its target.
    pub(crate) fn at_least(
        &mut self,
        name: &str,
        value: String,
        measured: f64,
        target: f64,
        target_text: &str,
    ) {
        self.compare(name, value, measured >= target, measured / target, &format!("≥ {target_text}"));
    }

    fn compare(&mut self, name: &str, value: String, is_reached: bool, ratio: f64, target: &str) {
        self.missed_targets += usize::from(!is_reached);
        let ratio = if ratio.is_finite() { format!(" {ratio:.2} × target") } else { String::new() };
        let result = format!("{}{ratio}", if is_reached { "ok  " } else { "MISS" });
        self.push(name, value, target.to_owned(), result);
    }

    /// Also prints the row at once, because a run takes minutes.
    fn push(&mut self, name: &str, value: String, target: String, result: String) {
        eprintln!("  {name}: {value} {result}");
        self.rows.push(Row { name: name.to_owned(), value, target, result });
    }

    /// Prints the table.
    pub(crate) fn print(&self) {
        let head = ["measured", "value", "target", "result"].map(str::to_owned);
        let rows = self.rows.iter().map(|r| [&r.name, &r.value, &r.target, &r.result].map(String::clone));
        let rows: Vec<[String; 4]> = std::iter::once(head).chain(rows).collect();
        let width = |at: usize| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0);
        let widths = [width(0), width(1), width(2), width(3)];
        println!();
        for (number, row) in rows.iter().enumerate() {
            let cells = row.iter().zip(widths).map(|(cell, width)| format!(" {cell:width$} "));
            println!("|{}|", cells.collect::<Vec<_>>().join("|"));
            if number == 0 {
                println!("|{}|", widths.map(|width| "-".repeat(width + 2)).join("|"));
            }
        }
        println!("\n{} target(s) missed in this run.", self.missed_targets);
    }
}
