//! Cuts a large TOML file into small documents, which are parsed one after the other.
//!
//! The parser keeps all tokens and tables of a document, which takes 50 times its size or more. Its lexer keeps nothing.
//!
//! A piece ends after a statement or after a comma. It closes the brackets that are open there, and the next piece begins with
//! their *context*: the header of the table, and the keys and brackets that lead to the cut.
//!
//! ```text
//! [client.a]                  [client.a]           [client.a]
//! read = ["x", "y"]    =>     read = ["x",]        read = [ "y"]
//! ```
//!
//! The parser still judges all syntax. The caller joins the values, and refuses a key that two pieces define.
//!
//! A list inside a list is never cut, because no key could tell where it continues. So it still takes the parser's full memory.

use toml_parser::{
    Source,
    lexer::{Lexer, TokenKind},
};

/// A file of settings has fewer tokens between two values, except in empty lines and comments. A piece that ends for this limit
/// is invalid, and the parser says why.
const TOKENS_PER_VALUE_MAX: usize = 1_000;
/// A list is cut only after so many items. serde accepts a short list in place of a struct, and then the positions matter.
const ITEMS_MIN: usize = 8;
/// A piece has at least one token for so many bytes of its context.
const CONTEXT_BYTES_PER_TOKEN: usize = 32;

/// A part of a file that is a document of its own.
pub(crate) struct Piece {
    pub(crate) text: String,
    /// A document with only the tables and the list that this piece continues.
    pub(crate) context: String,
    /// For each token, its offset in `text` and its line in the file.
    lines: Vec<(usize, usize)>,
}

impl Piece {
    /// The line of the file that has this line of the piece. Both count from 1.
    pub(crate) fn line_in_file(&self, line: usize) -> usize {
        let start: usize = self.text.split_inclusive('\n').take(line - 1).map(str::len).sum();
        match self.lines.iter().rfind(|(offset, _)| *offset <= start) {
            // A string can have several lines.
            Some(&(offset, line)) => line + self.text[offset..start].matches('\n').count(),
            None => self.lines.first().map_or(1, |(_, line)| *line),
        }
    }
}

/// The pieces of a file whose lines end with `\n`.
pub(crate) struct Pieces<'a> {
    text: &'a str,
    tokens: Lexer<'a>,
    /// A piece with so many tokens ends as soon as it can.
    tokens_per_piece: usize,
    line: usize,
    position: Position,
}

impl<'a> Pieces<'a> {
    pub(crate) fn new(text: &'a str, tokens_per_piece: usize) -> Self {
        let tokens = Source::new(text).lex();
        Self { text, tokens, tokens_per_piece, line: 1, position: Position::default() }
    }
}

impl Iterator for Pieces<'_> {
    type Item = Piece;

    fn next(&mut self) -> Option<Piece> {
        let opening = self.position.opening();
        let context = format!("{opening}{}", self.position.closing());
        let mut piece = Piece { text: opening, context, lines: Vec::new() };

        // Every piece repeats its context, so a huge key would otherwise take quadratic time.
        let tokens_min = self.tokens_per_piece.max(piece.context.len() / CONTEXT_BYTES_PER_TOKEN);

        for token in &mut self.tokens {
            let text = &self.text[token.span().start()..token.span().end()];
            let line = self.line;
            self.line += text.bytes().filter(|&byte| byte == b'\n').count();

            // Any number of empty lines can stand before the next comma.
            let is_full = piece.lines.len() >= tokens_min;
            if is_full && piece.text.ends_with('\n') && is_filler(token.kind(), text) {
                continue;
            }
            piece.lines.push((piece.text.len(), line));
            piece.text.push_str(text);

            self.position.advance(token.kind(), text);
            if is_full && self.position.can_cut_after(token.kind()) {
                piece.text.push_str(&self.position.closing());
                break;
            }
            if is_full && self.position.tokens_in_value > TOKENS_PER_VALUE_MAX {
                break;
            }
        }

        if piece.lines.is_empty() { None } else { Some(piece) }
    }
}

/// Whether the token means nothing at the start of a line, and has no mistake for the parser to find.
fn is_filler(kind: TokenKind, text: &str) -> bool {
    match kind {
        TokenKind::Whitespace | TokenKind::Newline => true,
        TokenKind::Comment => !text.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t'),
        _ => false,
    }
}

/// A place in the structure of a file.
#[derive(Default)]
struct Position {
    /// The header of the present table.
    header: String,
    brackets: Vec<OpenBracket>,
    /// The text since the start of the statement, the last comma or the last opening bracket, without white space.
    pending: String,
    /// The number of tokens since the start of the statement or the last comma, without white space.
    tokens_in_value: usize,
}

struct OpenBracket {
    /// The bracket with its key, such as `read=[`.
    opening: String,
    commas: usize,
}

impl OpenBracket {
    fn is_list(&self) -> bool {
        self.opening.ends_with('[')
    }
}

impl Position {
    fn advance(&mut self, kind: TokenKind, text: &str) {
        match kind {
            TokenKind::Newline if self.brackets.is_empty() => self.end_statement(),
            TokenKind::Newline | TokenKind::Whitespace | TokenKind::Comment => {}
            _ => self.continue_statement(kind, text),
        }
    }

    fn end_statement(&mut self) {
        if self.is_in_header() {
            self.header.clone_from(&self.pending);
        }
        self.pending.clear();
        self.tokens_in_value = 0;
    }

    fn continue_statement(&mut self, kind: TokenKind, text: &str) {
        self.pending.push_str(text);
        self.tokens_in_value += 1;
        if self.is_in_header() {
            return;
        }

        match (kind, self.brackets.last_mut()) {
            (TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket, _) => {
                self.brackets.push(OpenBracket { opening: std::mem::take(&mut self.pending), commas: 0 });
            }
            (TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket, _) => {
                self.brackets.pop();
            }
            (TokenKind::Comma, Some(bracket)) => {
                bracket.commas += 1;
                self.pending.clear();
                self.tokens_in_value = 0;
            }
            _ => {}
        }
    }

    fn is_in_header(&self) -> bool {
        self.brackets.is_empty() && self.pending.starts_with('[')
    }

    fn can_cut_after(&self, kind: TokenKind) -> bool {
        match (kind, self.brackets.split_last()) {
            (TokenKind::Newline, None) => true,
            (TokenKind::Comma, Some((inner, outer))) => {
                (!inner.is_list() || inner.commas >= ITEMS_MIN) && !outer.iter().any(OpenBracket::is_list)
            }
            _ => false,
        }
    }

    /// The start of a document that leads to this place.
    fn opening(&self) -> String {
        let brackets: String = self.brackets.iter().map(|bracket| bracket.opening.as_str()).collect();
        format!("{}\n{brackets}\n", self.header)
    }

    fn closing(&self) -> String {
        self.brackets.iter().rev().map(|bracket| if bracket.is_list() { ']' } else { '}' }).collect()
    }
}
