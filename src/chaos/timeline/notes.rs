//! The notes of the workload in a timeline: a lane for each author, and a list of those around the first violation.

use std::{
    collections::BTreeSet,
    fmt::{self, Write as _},
    time::Duration,
};

use super::{Canvas, GAP, colour, escaped};
use crate::chaos::{check::Violation, history::History};

/// The height of a lane.
const HEIGHT: f64 = 16.0;
/// The least distance between two marks in a lane, in pixels. It limits the size of the page.
const DISTANCE_MIN: f64 = 2.0;
/// The maximum numbers of notes in the list, before and after the violation.
const LISTED: (usize, usize) = (400, 100);

impl Canvas<'_> {
    pub(super) fn draw_notes(&mut self) -> fmt::Result {
        let notes = &self.history.notes;
        for agent in notes.iter().map(|note| note.agent).collect::<BTreeSet<_>>() {
            let label = agent.map_or("notes".to_owned(), |agent| format!("notes of {agent}"));
            self.draw_label(12.0, &label, agent.map(colour))?;
            let fill = format!("fill=\"{}\"", agent.map_or("var(--dim)", colour));
            let mut own = notes.iter().filter(|note| note.agent == agent).peekable();
            let mut room_from = f64::MIN;
            while let Some(note) = own.next() {
                if self.x(note.at) >= room_from {
                    room_from = self.x(note.at) + DISTANCE_MIN;
                    let title = format!("{:.3} s: {}", note.at.as_secs_f64(), note.text);
                    self.draw_bar((note.at, note.at), (self.y, HEIGHT), &fill, &title)?;
                }
                let span = (note.at, own.peek().map_or(self.end, |next| next.at));
                self.draw_fitting_text(span, self.y + 12.0, std::slice::from_ref(&note.text))?;
            }
            self.y += HEIGHT + GAP;
        }
        Ok(())
    }
}

/// Lists the notes around the first violation, or the last ones. The list is scrolled to the violation.
pub(super) fn list(page: &mut String, history: &History, violation: Option<&Violation>) -> fmt::Result {
    let notes = &history.notes;
    if notes.is_empty() {
        return Ok(());
    }
    let moment = violation.map_or(Duration::MAX, |violation| violation.at);
    let after = notes.partition_point(|note| note.at <= moment);
    let (first, end) = (after.saturating_sub(LISTED.0), notes.len().min(after + LISTED.1));
    let write_notes = |page: &mut String, from: usize, until: usize| {
        notes.range(from..until).try_for_each(|note| {
            let (at, text, place) = (note.at.as_secs_f64(), escaped(&note.text), escaped(&note.place()));
            writeln!(
                page,
                "{at:8.3} s  {}: {text}  <span style=\"color:var(--dim)\">{place}</span>",
                note.author()
            )
        })
    };
    writeln!(page, "<h2>Notes {} to {end} of {}</h2>", first + 1, notes.len())?;
    // A reversed column begins scrolled to its end.
    page.push_str(
        "<div tabindex=\"0\" style=\"display:flex;flex-direction:column-reverse;max-height:16em;overflow-y:auto\"><pre>",
    );
    write_notes(page, first, after)?;
    page.push_str("</pre></div>\n<pre>");
    if let Some(violation) = violation {
        writeln!(page, "<b class=\"bad\">{}</b>", escaped(&violation.to_string()))?;
    }
    write_notes(page, after, end)?;
    page.push_str("</pre>\n");
    Ok(())
}
