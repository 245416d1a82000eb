//! Splits a command into words, as a shell does. Nothing is expanded.

/// The words without their quotes. Operators such as `&&` only separate words.
pub(crate) fn shell_words(command: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = command.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            (c, Some(open)) if c == open => quote = None,
            ('\'' | '"', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            ('\\', None | Some('"')) => word.get_or_insert_default().extend(chars.next()),
            (c, None) if c.is_whitespace() || ";&|()".contains(c) => words.extend(word.take()),
            (c, _) => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    #[test]
    fn quotes_join_and_operators_separate() {
        let words = super::shell_words(r#"(cd my\ docs&&x 'Ada'\''s a;b' "" "c \"d"#);
        assert_eq!(words, ["cd", "my docs", "x", "Ada's a;b", "", "c \"d"]);
    }
}
