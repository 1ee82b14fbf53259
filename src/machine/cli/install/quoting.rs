//! Words as a shell and systemd read them. Nothing is ever run or expanded.

/// What a backslash means outside of single quotes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Backslash {
    /// It quotes the next character.
    Escapes,
    /// It is an ordinary character, except that one on its own continues the line.
    Literal,
}

/// The words of a text.
pub struct Split {
    pub words: Vec<String>,
    /// The quotation mark that is still open at the end.
    pub unclosed: Option<char>,
}

/// Splits a text at whitespace outside of quotes.
pub fn split(text: &str, backslash: Backslash) -> Split {
    let (mut words, mut word, mut open) = (Vec::new(), None::<String>, None);
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (open, character) {
            (None, _) if character.is_ascii_whitespace() => words.extend(word.take()),
            (None, '\'' | '"') => {
                open = Some(character);
                word.get_or_insert_default();
            }
            (Some(mark), _) if mark == character => open = None,
            (None | Some('"'), '\\') if backslash == Backslash::Escapes => {
                word.get_or_insert_default().extend(characters.next());
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words.retain(|word| backslash == Backslash::Escapes || word != "\\");
    Split { words, unclosed: open }
}

/// Each word in single quotes, followed by a blank.
pub fn quote(words: &[String]) -> String {
    words.iter().map(|word| ["'", &word.replace('\'', r"'\''"), "' "].concat()).collect()
}

/// systemd expands `%`, `$` and backslashes also in quotes.
pub fn quote_for_systemd(words: &[String]) -> String {
    let escape = |word: &String| word.replace('\\', r"\\").replace('%', "%%").replace('$', "$$");
    quote(&Vec::from_iter(words.iter().map(escape)))
}

/// Turns the result of [`quote_for_systemd`] into that of [`quote`].
pub fn unescape_systemd(line: &str) -> String {
    line.replace("%%", "%").replace("$$", "$").replace(r"\\", r"\")
}

/// A line for systemd's `EnvironmentFile` and for a shell.
pub fn assignment(name: &str, value: &str) -> String {
    let escaped = ['\\', '"', '`', '$'].iter().fold(value.to_owned(), |text, c| text.replace(*c, &format!("\\{c}")));
    format!("{name}=\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_words_are_read_back_unchanged() {
        let words = [r#"it's "$a" \n %h `b`"#, "", r"\", "a b"].map(str::to_owned);
        assert_eq!(split(&quote(&words), Backslash::Escapes).words, words);
        assert_eq!(split(&unescape_systemd(&quote_for_systemd(&words)), Backslash::Escapes).words, words);
        assert_eq!(split(&assignment("A", &words[0]), Backslash::Escapes).words, [format!("A={}", words[0])]);
    }

    #[test]
    fn a_literal_backslash_of_its_own_continues_the_line() {
        assert_eq!(split("a \\\n b\\c\r\n'd e'", Backslash::Literal).words, ["a", r"b\c", "d e"]);
        assert_eq!(split("a 'b", Backslash::Literal).unclosed, Some('\''));
    }
}
