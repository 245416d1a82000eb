//! Gives the settings in a log record their names, field by field. So the names and paths in other fields stay as they are.

use std::fmt;

use leasehold::diagnostics::SettingNames;
use serde_json::{Value, json};
use tracing::field::{Field, Visit};
use tracing_subscriber::{
    field::{RecordFields, VisitOutput as _},
    fmt::format::{DefaultVisitor, FormatFields, Writer},
};

/// The usual text form of fields, with these names.
pub(super) struct TranslatedFields(pub(super) SettingNames);

impl<'writer> FormatFields<'writer> for TranslatedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut translator = Translator { names: self.0, output: DefaultVisitor::new(writer, true) };
        fields.record(&mut translator);
        translator.output.finish()
    }
}

struct Translator<'writer> {
    names: SettingNames,
    output: DefaultVisitor<'writer>,
}

impl Visit for Translator<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.output.record_str(field, &self.names.translate_field(field.name(), value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = self.names.translate_field(field.name(), &format!("{value:?}"));
        self.output.record_debug(field, &format_args!("{value}"));
    }
}

/// The same for a finished record in JSON, because that format takes no visitor for the fields of an event.
pub(super) fn translate_json(mut record: String, names: SettingNames) -> String {
    let parsed: Value = serde_json::from_str(&record).unwrap_or_default();
    for (field, value) in parsed["fields"].as_object().into_iter().flatten() {
        let Some(text) = value.as_str() else { continue };
        // Encoding the whole record again could change the order of its keys.
        let translated = json!(names.translate_field(field, text));
        record = record.replacen(&format!("\"{field}\":{value}"), &format!("\"{field}\":{translated}"), 1);
    }
    record
}
