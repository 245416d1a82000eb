//! Wherever a file is cut, it means what the parser makes of the whole file.

use super::*;

const LIST: &str =
    "['a', \"],\", 'c', 'd', 'e', 'f', 'g', 'h', 'i', # [x]\n\n 'j'\n # ,\n\n , \"\"\"k\n\n[l]\"\"\", ]";
const VALID: [&str; 6] = [
    "# [a]\nmembers = LIST\n\n[client.a]\nread = LIST\nrevoke = []\n[ reader . 'b c' ] # x\n[token.t]\nfile = 'f'",
    "client.a.read = LIST\nclient.b.read = []\nmembers = []\nclient . a . acquire = LIST\n",
    "[client.z]\n[client]\na = { read = LIST, revoke = ['x'] }\nb.read = []\nc = {}\nb.revoke = []\n[client.d]\n",
    "client = { a = { read = LIST, acquire = [] },\n b.read = LIST, c = {}, b.revoke = [], }\n",
    "token.t = ['file', LIST, [], ['x'],]\n",
    "",
];

fn parse_in_pieces(text: &str, tokens: usize) -> Result<PermissionsFile, Mistake> {
    PermissionsFile::from_pieces(Pieces::new(text, tokens))
}

#[test]
fn valid_file_is_the_same_with_every_cut() {
    for text in VALID.map(|text| text.replace("LIST", LIST)) {
        let whole = PermissionsFile::from_document(&text).unwrap();
        for tokens in 1..text.len() + 2 {
            assert_eq!(parse_in_pieces(&text, tokens).as_ref(), Ok(&whole), "{tokens}: {text}");
        }
    }
}

#[test]
fn typo_has_the_same_effect_in_pieces() {
    for text in VALID.map(|text| text.replace("LIST", LIST)) {
        for at in 0..text.len() {
            for typo in ["", ",", "\n", "[", "]", "}", "'", "\u{1}"] {
                let text = format!("{}{typo}{}", &text[..at], &text[at + 1..]);
                let whole = PermissionsFile::from_document(&text).ok();
                assert_eq!(parse_in_pieces(&text, 1 + at % 5).ok(), whole, "{text}");
            }
        }
    }
}

#[test]
fn duplicate_is_refused_with_every_cut() {
    for text in [
        "members = LIST\nmembers = []",
        "[client.a]\nread = LIST\n[client.b]\n[client.'a']\nacquire = ['*']",
        "[client.a]\nread = LIST\nrevoke = []\nread = ['*']",
        "client.a = { read = LIST }\nclient.a.acquire = ['*']",
        "client.a.read = LIST\n[client.a]\nacquire = ['*']",
        "[token.t]\nfile = 'a'\nread = LIST\nfile = 'b'",
    ] {
        let text = text.replace("LIST", LIST);
        for tokens in 1..text.len() {
            assert!(parse_in_pieces(&text, tokens).is_err(), "{tokens}: {text}");
        }
    }
}

#[test]
fn mistake_has_its_line_in_the_file() {
    for mistake in ["raed = []", "read = 7", "read = [x]", "[client.a]", "file = \"\"\"\n\\q\"\"\""] {
        let text = format!("[client.a]\nread = {LIST}\n\n\n[client.b]\n# c\n{mistake}\n");
        for tokens in 1..text.len() {
            assert_eq!(
                parse_in_pieces(&text, tokens).unwrap_err().0,
                text.lines().count(),
                "{tokens}: {text}"
            );
        }
    }
}

#[test]
fn first_piece_of_a_wrong_file_is_small_and_invalid() {
    for part in ["[", "{", ",", "a.", "a ", "=", "a = [\n"] {
        let piece = Pieces::new(&part.repeat(50_000), 100).next().unwrap();
        assert!(piece.text.len() < 5_000, "{part}");
        assert!(PermissionsFile::from_document(&piece.text).is_err(), "{part}");
    }
}

#[test]
fn huge_key_is_not_repeated_often() {
    let text = format!("[token.{}]\nread = [{}]", "a".repeat(40_000), "'a',".repeat(10_000));
    assert!(Pieces::new(&text, 100).count() < 20);
}
