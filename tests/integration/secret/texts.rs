//! The texts of secrets and tickets: what is accepted, and what errors and `Debug` show.

use std::time::Duration;

use leasehold::security::{Role, Secret, Ticket};

use super::{HOUR, private_part};

fn ticket(secret: &Secret) -> Ticket {
    secret.ticket("c", Role::Client, ["App:7100"], HOUR).unwrap()
}

#[test]
fn weak_or_damaged_secret_is_refused_and_not_quoted() {
    let (secret, other) = (Secret::generate(), Secret::generate().reveal());
    let (text, ticket) = (secret.reveal(), ticket(&secret).reveal());
    assert_ne!(text, other);
    let hex = "5f".repeat(32);
    for (given, reason) in [
        (" \n".to_owned(), "is empty"),
        ("hunter2".to_owned(), "too weak"),
        (hex.clone(), "too weak"),
        (hex.clone(), "`leasehold secret` or Secret::generate"),
        (format!("{text},hunter2"), "part 2 of it was not generated"),
        (text[..text.len() - 1].to_owned(), "incomplete"),
        (text.replace(private_part(&text), &"A".repeat(43)), "was changed"),
        (format!("\"{text}\""), "without quotes"),
        ("leasehold-secret-v1.".to_owned(), "incomplete"),
        (ticket.clone(), "is a ticket"),
        ([text.as_str(); 9].join(","), "more than 8"),
    ] {
        let error = given.parse::<Secret>().unwrap_err();
        let shown = format!("{error} {error:?}");
        assert!(shown.contains(reason), "{shown}");
        for hidden in ["hunter2", &hex, private_part(&text), private_part(&ticket)] {
            assert!(!shown.contains(hidden), "{shown}");
        }
    }
    let both: Secret = format!(" {text},\r\n{other}\n").parse().unwrap();
    assert_eq!(both.reveal(), format!("{text},{other}"));
    assert_eq!(format!("{both:?}"), "Secret { file: None, .. }");
}

#[test]
fn file_may_be_utf_16_and_keeps_its_last_valid_secret() {
    let (dir, text) = (tempfile::tempdir().unwrap(), Secret::generate().reveal());
    let path = dir.path().join("secret");
    let error = Secret::from_file(&path).unwrap_err().to_string();
    assert!(error.contains("can't read the secret") && error.contains(path.to_str().unwrap()), "{error}");
    let error = Secret::from_file(&text).unwrap_err().to_string();
    assert!(error.contains("not its content") && !error.contains(private_part(&text)), "{error}");

    let utf_16: Vec<u8> = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&path, utf_16).unwrap();
    let secret = Secret::from_file(&path).unwrap();
    assert!(!secret.reload().unwrap());
    std::fs::write(&path, "").unwrap();
    assert!(secret.reload().unwrap_err().to_string().contains("is empty"));
    assert_eq!(secret.reveal(), text);
    let new = Secret::generate().reveal();
    std::fs::write(&path, &new).unwrap();
    assert!(secret.clone().reload().unwrap());
    assert_eq!(secret.reveal(), new);
}

#[test]
fn ticket_has_its_settings_but_not_the_secret() {
    let secret = Secret::generate();
    let text = ticket(&secret).reveal();
    assert!(!text.contains(private_part(&secret.reveal())) && !text.contains(char::is_whitespace));
    let ticket: Ticket = format!("{text}\n").parse().unwrap();
    assert_eq!((ticket.name().as_str(), ticket.role()), ("c", Role::Client));
    assert_eq!(ticket.addresses(), ["app:7100"]);
    assert_eq!(ticket.reveal(), text);
    let expected = format!(
        "Ticket {{ name: {:?}, role: Client, addresses: [\"app:7100\"], uses_lan: false, cluster_name: None, expires: {:?}, .. }}",
        ticket.name(),
        ticket.expires()
    );
    assert_eq!(format!("{ticket:?}"), expected);

    let endless = secret.ticket("c", Role::Reader, [""; 0], Duration::MAX).unwrap();
    assert_eq!(endless.expires().to_string(), "9999-12-31 23:59:59 UTC");
    assert!(endless.reveal().parse::<Ticket>().unwrap().addresses().is_empty());
}

#[test]
fn invalid_ticket_is_refused_and_not_quoted() {
    let secret = Secret::generate();
    let (text, ticket) = (secret.reveal(), ticket(&secret).reveal());
    for (result, reason) in [
        ("".parse::<Ticket>(), "is empty"),
        ("backup".parse(), "doesn't begin like a ticket"),
        (text.parse(), "it is a secret"),
        (ticket[..ticket.len() - 20].parse(), "incomplete"),
        (secret.ticket("", Role::Client, ["a:1"], HOUR), "empty"),
        (secret.ticket(&text, Role::Client, ["a:1"], HOUR), "order of the arguments"),
        (secret.ticket("c", Role::Member, ["a:1"], HOUR), "client or reader"),
        (secret.ticket("c", Role::Client, ["no-port"], HOUR), "no-port"),
        (secret.ticket("c", Role::Client, ["a:1"], Duration::ZERO), "at least 1 s"),
    ] {
        let shown = result.unwrap_err().to_string();
        assert!(shown.contains(reason), "{shown}");
        assert!(!shown.contains(private_part(&text)) && !shown.contains(private_part(&ticket)), "{shown}");
    }
}
