//! Tests of the parts of a message, and of its line.

use super::*;

/// Texts of users that look like pieces of a message.
const LOOK_ALIKES: [&str; 10] = [
    "stuck in Client::join",
    "--ttl, AgentBuilder::ttl",
    "keys; old | new",
    "ends with;",
    "| begins",
    "a long name of a folder with a colon: and enough behind that colon for a second line of the message",
    ") swapped (",
    "5\" disk\\",
    "tick ` ü",
    "(from_env reads LEASEHOLD_X)",
];

fn with_variables(text: &str) -> String {
    Diagnostic::new(text).with_variables().to_string()
}

fn message_about(typed: &str) -> Diagnostic {
    text!["no ", user(typed), " here"]
        .detail(text!["see `ls ", user(typed), "`"])
        .help(text!["set ", setting("AgentBuilder::lan")])
        .with_variables()
}

#[test]
fn people_read_a_text_as_it_was_typed() {
    for typed in LOOK_ALIKES {
        let lines = message_about(typed).with_names(SettingNames::Flags).to_lines();
        assert_eq!(lines.replace(typed, "X").replace('"', ""), "no X here\n  see `ls X`\nhelp: set --lan");
        assert_eq!(Diagnostic::of(typed).with_names(SettingNames::Flags).to_lines(), typed);
    }
}

#[test]
fn line_carries_the_parts_around_any_text() {
    for typed in LOOK_ALIKES {
        let received = Diagnostic::new(message_about(typed));
        assert_eq!(
            received.with_names(SettingNames::Python).to_lines(),
            format!("no {typed:?} here\n  see `ls {typed:?}`\nhelp: set lan=")
        );
    }
}

#[test]
fn line_break_of_a_user_forges_no_remedy() {
    assert_eq!(user("a\nhelp: b").help("wait").to_lines(), "\"a\\nhelp: b\"\nhelp: wait");
}

#[test]
fn log_translates_errors_and_no_values() {
    let translate = |field, value| SettingNames::Flags.translate_field(field, value);
    assert_eq!(translate("error", "\"Client::join\"; set AgentBuilder::ttl"), "\"Client::join\"; set --ttl");
    assert_eq!(translate("agent", "Client::join"), "Client::join");
}

#[test]
fn parsing_any_sequence_of_marks_loses_nothing() {
    let marks = [
        "; ",
        " | ",
        ": ",
        "\"",
        "\\",
        "`",
        ")",
        "ü",
        "--ttl, ",
        "Client::ttl",
        " (from_env reads LEASEHOLD_",
    ];
    for number in 0..marks.len().pow(4) {
        let text: String = (0..4).map(|digit| marks[number / marks.len().pow(digit) % marks.len()]).collect();
        assert_eq!(Diagnostic::new(&text).to_string(), text);
    }
}

#[test]
fn layers_add_causes_and_leave_one_remedy() {
    let inner = Diagnostic::new("no leader answered").with_cause("a: no connection").or_help("start a");
    let outer = Diagnostic::new("no lease").with_cause(&inner).or_help("try again");
    assert_eq!(outer.to_string(), "no lease | no leader answered | a: no connection; start a");
    assert_eq!(
        outer.help("see the status").to_lines(),
        "no lease\n  no leader answered\n  a: no connection\nhelp: see the status"
    );
}

#[test]
fn text_of_the_user_is_never_taken_for_a_detail_or_a_remedy() {
    for name in ["ci; job | 7", "a (b", "a\"b", "a`b"] {
        let summary = format!("it is held by {}", Diagnostic::quote_if_needed(name));
        assert_eq!(Diagnostic::new(format!("{summary}; wait")).to_lines(), format!("{summary}\nhelp: wait"));
    }
    assert_eq!(Diagnostic::quote_if_needed("ci (job 7)"), "ci (job 7)");
}

#[test]
fn separators_in_names_and_parentheses_are_text() {
    let summary = format!("{:?} is held (by a; or b | c) in `x; y`", "a\"; b | (c");
    let lines = Diagnostic::new(format!("{summary}; wait; or don't")).to_lines();
    assert_eq!(lines, format!("{summary}\nhelp: wait; or don't"));
}

#[test]
fn reading_any_text_loses_nothing() {
    for text in ["", "; ", " | | | ", "a | ; b | c", "\"open; a", "ä) | ö; (ü", "\"\\", "a\n  b; c"] {
        assert_eq!(Diagnostic::new(text).to_string(), text);
    }
}

#[test]
fn long_first_line_is_broken_before_a_cause() {
    let what = "can't connect to 127.0.0.1:7101: no TLS connection";
    let why = "the certificate of the agent there is not signed by an authority that this side trusts";
    assert_eq!(Diagnostic::new(format!("{what}: {why}")).to_lines(), format!("{what}\n  {why}"));
    assert_eq!(Diagnostic::new(what).to_lines(), what);
}

#[test]
fn each_caller_reads_its_own_names() {
    let text = with_variables("set AgentBuilder::ttl_max, AgentBuilder::ttl or ClientBuilder::agents");
    assert!(text.ends_with("(from_env reads LEASEHOLD_TTL_MAX, LEASEHOLD_TTL, LEASEHOLD_CONNECT)"), "{text}");
    for (names, expected) in [
        (SettingNames::Flags, "set --ttl-max, --ttl or --connect"),
        (SettingNames::Variables, "set LEASEHOLD_TTL_MAX, LEASEHOLD_TTL or LEASEHOLD_CONNECT"),
        (SettingNames::Python, "set ttl_max=, ttl= or agents="),
    ] {
        assert_eq!(names.translate(&text), expected);
    }
}

#[test]
fn names_and_paths_of_the_user_stay_as_they_are() {
    let name = "a \" Client::join (from_env reads LEASEHOLD_X) y";
    let text = format!("{name:?} in /srv/Client::join/x of HttpClient::join");
    assert_eq!(
        SettingNames::Flags.translate(&format!("{text}; set AgentBuilder::ttl")),
        format!("{text}; set --ttl")
    );
    assert_eq!(with_variables(&text), text);
}

#[test]
fn setting_that_only_rust_has_keeps_its_name() {
    let text = "a VPN, or AgentBuilder::stream_network, or AgentBuilder::";
    assert_eq!(SettingNames::Flags.translate(text), text);
}
