//! [`Url`]: the address of a task, or of a repository.

/// Schemes with which programs name files. A claim on such a text would protect nothing.
const FILE_SCHEMES: [&str; 3] = ["file", "vscode", "cursor"];
/// What trackers put after `#` to point at a comment of a task. Other fragments may be all that tells two tasks apart.
const COMMENT_MARKS: [&str; 5] = ["comment", "note_", "discussion", "event-", "review"];

/// A URL without its user and password, which other agents must not see.
pub(crate) struct Url<'a> {
    scheme: String,
    /// With the port, if there is one.
    pub(crate) host: &'a str,
    /// Without slashes at its ends.
    pub(crate) path: &'a str,
    pub(super) query: &'a str,
    fragment: &'a str,
}

impl<'a> Url<'a> {
    /// `None` if the text is no URL, or that of a file.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.trim().split_once("://")?;
        let scheme = scheme.to_ascii_lowercase();
        // One letter is a drive of Windows.
        let is_scheme =
            scheme.len() > 1 && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
        let is_file = FILE_SCHEMES.iter().any(|name| scheme.split('-').next() == Some(name));
        if !is_scheme || is_file || rest.contains(char::is_whitespace) || rest.contains(",http") {
            return None;
        }
        let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let host = authority.rsplit('@').next().filter(|host| !host.is_empty())?;
        Some(Self { scheme, host, path: path.trim_matches('/'), query, fragment })
    }

    /// One text for the usual spellings of a task. All releases must compute the same.
    pub(super) fn to_name(&self) -> String {
        let (scheme, port) = match &*self.scheme {
            "http" => ("https", ":80"),
            "https" => ("https", ":443"),
            other => (other, ""),
        };
        let is_comment = !self.path.is_empty()
            && !self.fragment.contains('/')
            && COMMENT_MARKS.iter().any(|mark| self.fragment.contains(mark));
        let fragment = if is_comment { "" } else { self.fragment };
        let mut name = format!("{scheme}://{}", self.host.strip_suffix(port).unwrap_or(self.host));
        for (mark, part) in [('/', self.path), ('?', self.query), ('#', fragment)] {
            if !part.is_empty() {
                name.push(mark);
                name.push_str(part);
            }
        }
        name
    }
}
