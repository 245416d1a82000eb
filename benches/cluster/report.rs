//! The table of results and their targets.

pub(crate) use harness::Samples;

/// The median and the 99th percentile.
pub(crate) fn format_ms(samples: &Samples) -> String {
    format!("{:.3} / {:.3} ms", samples.p50(), samples.p99())
}

/// The order in which to measure this number of cases. Every other round goes backwards, so that no case is always the last.
pub(crate) fn in_turn(cases: usize, rounds: usize) -> impl Iterator<Item = usize> {
    (0..rounds)
        .flat_map(move |round| (0..cases).map(move |at| if round % 2 == 0 { at } else { cases - 1 - at }))
}

struct Row {
    name: String,
    value: String,
    target: String,
    result: String,
}

impl Row {
    /// A value starts with its main figure, and the unit follows the last number before any remark: `0.57 / 3.0 ms (p10 0.4)`.
    fn to_json(&self) -> serde_json::Value {
        let mut words = self.value.split(['(', ',']).next().unwrap_or("").split_whitespace();
        let figure = words.next().and_then(|word| word.parse::<f64>().ok());
        let unit = words.find(|word| *word != "/" && word.parse::<f64>().is_err()).unwrap_or("");
        serde_json::json!({
            "name": self.name,
            "value": self.value,
            "figure": figure,
            "unit": unit,
        })
    }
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

    /// Prints all rows in one line.
    pub(crate) fn print_json(&self) {
        println!("{}", self.rows.iter().map(Row::to_json).collect::<serde_json::Value>());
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
