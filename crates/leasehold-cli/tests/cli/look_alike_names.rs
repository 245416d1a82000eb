//! Names that look the same are different leases. They get a warning, and tables show the difference.

use std::collections::BTreeSet;

use leasehold::leases::look_alike;
use unicode_normalization::UnicodeNormalization as _;

use crate::{
    harness::{json_lines, wait_for},
    single_agent::SingleAgent,
};

/// A name, the cause in its warning, and its form in tables.
const NAMES: [(&str, &str, &str); 7] = [
    ("orders ", "ends with a space", r#""orders ""#),
    (" orders", "begins with a space", r#"" orders""#),
    ("orders\u{a0}", "unusual space, U+00A0", r#""orders\u{a0}""#),
    ("\u{feff}orders", "byte order mark", r#""\u{feff}orders""#),
    ("ord\u{200b}ers", "invisible character, U+200B", r#""ord\u{200b}ers""#),
    ("cafe\u{301}", "decomposed form", r#""cafe\u{301}""#),
    ("\u{1112}\u{1161}", "decomposed form", "\"\u{1112}\\u{1161}\""),
];

#[test]
fn each_name_is_its_own_lease_with_a_warning_and_its_own_form_in_tables() {
    let agent = SingleAgent::start("30s");
    let plain = ["orders", "caf\u{e9}"].map(|name| agent.hold(name, "holder", &[]));
    let watch = agent.spawn(&["watch", "--current"]);
    let _runs = NAMES.map(|(name, cause, shown)| {
        let run = agent.hold(name, "holder", &[]);
        wait_for(cause, || run.stderr().contains(cause).then_some(()));
        let holder = agent.output(&["holder", name]);
        holder.assert(0, &["warning", cause, "byte for byte"]);
        assert!(holder.stdout.contains(shown), "{holder:?}");
        wait_for(shown, || watch.stdout().contains(&format!("  {shown}  ")).then_some(()));
        run
    });
    for command in ["leases", "history"] {
        let table = agent.output(&[command]).stdout;
        assert!(NAMES.iter().all(|(_, _, shown)| table.contains(shown)), "{table}");
    }
    let leases = json_lines(&agent.output(&["leases", "--json"]).stdout);
    let names: BTreeSet<&str> = leases.iter().map(|lease| lease["name"].as_str().unwrap()).collect();
    assert_eq!(names, NAMES.iter().map(|(name, ..)| *name).chain(["orders", "caf\u{e9}"]).collect());
    assert!(plain.iter().all(|run| run.stderr().is_empty()));
}

#[test]
fn other_names_on_the_command_line_get_the_warning() {
    let agent = SingleAgent::start("30s");
    let warning = ["ends with a space"];
    agent.output(&["leases", "orders/ "]).assert(0, &warning);
    agent.output(&["history", "orders "]).assert(0, &warning);
    agent.output(&["revoke", "orders ", "--reason", "x"]).assert(1, &warning);
    let run = agent.output(&["run", "x", "--as", "me ", "--json", "--", "true"]);
    let note = &json_lines(&run.stderr)[0];
    assert!(note["event"] == "note" && note["detail"].as_str().unwrap().contains(warning[0]), "{run:?}");
}

#[tokio::test]
async fn library_logs_the_warning_once_for_each_name() {
    let agent = SingleAgent::start("30s");
    let file = std::fs::File::create(agent.path("log")).unwrap();
    let _log = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(file).finish());
    let client = leasehold::Client::builder("program")
        .agents([format!(" {},", agent.address)])
        .connect()
        .await
        .unwrap();
    for name in ["invoices", "invoices ", "invoices "] {
        client.acquire(name).await.unwrap().release().await.unwrap();
    }
    client.close().await;
    let log = std::fs::read_to_string(agent.path("log")).unwrap();
    let warnings: Vec<_> = log.lines().filter(|line| line.contains("byte for byte")).collect();
    assert!(matches!(warnings[..], [one] if one.contains(r#""invoices " ends with a space"#)), "{log}");
}

#[test]
fn ordinary_names_of_all_languages_get_no_warning() {
    for name in [
        "release 1.2",
        "größer/№ 5",
        "заказы",
        "注文がある",
        "주문",
        "คำสั่งซื้อ",
        "ऑर्डर फ़ाइल",
        "ஆர்டர்கள் பா",
        "طلبات",
        "🚀",
    ] {
        assert_eq!((look_alike::warning(name), &*look_alike::escape(name)), (None, name));
    }
    assert_eq!(look_alike::escape(r#""a ""#), r#""\"a \"""#, "it must differ from the escaped `a `");
}

/// Beyond the Basic Multilingual Plane, only historic scripts and musical symbols have decomposed forms.
#[test]
fn every_text_that_normalization_changes_gets_a_warning() {
    let mut count = 0;
    for c in '\u{80}'..='\u{ffff}' {
        for text in [c.to_string(), c.nfd().collect()] {
            if text.nfc().ne(text.chars()) {
                count += 1;
                assert!(look_alike::warning(&text).is_some(), "{:?}", text.escape_unicode().to_string());
            }
        }
    }
    assert!(count > 12_000, "{count}");
}

#[test]
#[cfg(feature = "mcp")]
fn mcp_tools_show_the_warning() {
    use std::{
        io::{BufRead as _, BufReader, Write as _},
        process::Stdio,
    };

    use serde_json::{Value, json};

    let agent = SingleAgent::start("30s");
    let mut server = agent.command(&["mcp"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut lines) =
        (server.stdin.take().unwrap(), BufReader::new(server.stdout.take().unwrap()).lines());
    let mut id = 0;
    let mut request = |method: &str, params: Value| -> Value {
        id += 1;
        writeln!(input, "{}", json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params }))
            .unwrap();
        serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap()
    };
    let client = json!({ "name": "test", "version": "1" });
    request(
        "initialize",
        json!({ "protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client }),
    );
    let mut call = |tool: &str, arguments: Value| {
        let answer = request("tools/call", json!({ "name": tool, "arguments": arguments }));
        answer["result"]["content"][0]["text"].as_str().unwrap_or_else(|| panic!("{answer}")).to_owned()
    };
    let claim = call("claim", json!({ "name": "cafe\u{301}.rs", "purpose": "a test" }));
    assert!(
        claim.contains("is yours") && claim.contains("Warning") && claim.contains("decomposed"),
        "{claim}"
    );
    assert!(!call("claim", json!({ "name": "caf\u{e9}.rs", "purpose": "a test" })).contains("Warning"));
    assert!(call("list", json!({})).contains(r#""cafe\u{301}.rs""#));
    drop(input);
    assert!(server.wait().unwrap().success());
}
