//! Text to tokens.

use super::ast::Node;
use super::parse::SyntaxError;
use std::sync::Arc;

/// A piece of an expression.
#[derive(Debug)]
pub enum Token<'s> {
    /// A number, a string, bytes, `true`, `false`, `null`.
    Literal(Node),
    /// 9223372036854775808, which only a minus sign makes an integer.
    Smallest,
    Ident(&'s str),
    /// `&&`, `(`, `?`, ...
    Symbol(&'static str),
    End,
}

/// Longest first: the first that fits is taken.
const SYMBOLS: [&str; 26] = [
    "&&", "||", "==", "!=", "<=", ">=", "(", ")", "[", "]", "{", "}", ".", ",", "?", ":", "+", "-", "*", "/", "%", "!",
    "<", ">", "=", "&",
];

/// Names that the grammar keeps for itself.
const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// Reads tokens one by one.
pub struct Lexer<'s> {
    source: &'s str,
    at: usize,
}

impl<'s> Lexer<'s> {
    /// At the begin of a text.
    pub fn new(source: &'s str) -> Lexer<'s> {
        Lexer { source, at: 0 }
    }

    fn rest(&self) -> &'s str {
        &self.source[self.at..]
    }

    fn skip_space(&mut self) {
        loop {
            let rest = self.rest().trim_start_matches([' ', '\t', '\n', '\r', '\u{c}']);
            self.at = self.source.len() - rest.len();
            if !rest.starts_with("//") {
                return;
            }
            self.at += rest.find('\n').unwrap_or(rest.len());
        }
    }

    /// The next token and its offset.
    ///
    /// # Errors
    /// Characters that begin no token, and literals that do not end or hold what they may not.
    pub fn token(&mut self) -> Result<(usize, Token<'s>), SyntaxError> {
        self.skip_space();
        let (at, rest) = (self.at, self.rest());
        let Some(first) = rest.chars().next() else { return Ok((at, Token::End)) };
        if first.is_ascii_digit() || (first == '.' && rest[1..].starts_with(|c: char| c.is_ascii_digit())) {
            let number = self.number()?;
            return Ok((at, number.map_or(Token::Smallest, Token::Literal)));
        }
        if let Some(string) = self.string()? {
            return Ok((at, Token::Literal(string)));
        }
        if first.is_ascii_alphabetic() || first == '_' {
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            self.at += end;
            return Ok((at, word(&rest[..end])));
        }
        if first == '`' {
            // A field whose name is no identifier.
            let end = rest[1..].find('`').ok_or_else(|| unknown(at, rest))?;
            self.at += end + 2;
            return Ok((at, Token::Ident(&rest[1..=end])));
        }
        let symbol = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol)).ok_or_else(|| unknown(at, rest))?;
        if matches!(symbol, "=" | "&") {
            return Err(unknown(at, rest));
        }
        self.at += symbol.len();
        Ok((at, Token::Symbol(symbol)))
    }

    /// None for [`Token::Smallest`].
    fn number(&mut self) -> Result<Option<Node>, SyntaxError> {
        let (at, rest) = (self.at, self.rest());
        let wrong = |what: &str| SyntaxError::new(at, format!("invalid {what} literal"));
        if let Some(hex) = rest.strip_prefix("0x") {
            let end = hex.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(hex.len());
            self.at += 2 + end;
            if self.rest().starts_with(['u', 'U']) {
                self.at += 1;
                return u64::from_str_radix(&hex[..end], 16).map(|n| Some(Node::Uint(n))).map_err(|_| wrong("uint"));
            }
            return i64::from_str_radix(&hex[..end], 16).map(|n| Some(Node::Int(n))).map_err(|_| wrong("int"));
        }
        let digits = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let mut end = digits(rest);
        let mut is_double = false;
        if rest[end..].starts_with('.') && digits(&rest[end + 1..]) > 0 {
            is_double = true;
            end += 1 + digits(&rest[end + 1..]);
        }
        if rest[end..].starts_with(['e', 'E']) {
            let sign = usize::from(rest[end + 1..].starts_with(['+', '-']));
            let exponent = digits(&rest[end + 1 + sign..]);
            if exponent > 0 {
                is_double = true;
                end += 1 + sign + exponent;
            }
        }
        self.at += end;
        let text = &rest[..end];
        if is_double {
            return text.parse().map(|n| Some(Node::Double(n))).map_err(|_| wrong("double"));
        }
        if self.rest().starts_with(['u', 'U']) {
            self.at += 1;
            return text.parse().map(|n| Some(Node::Uint(n))).map_err(|_| wrong("uint"));
        }
        match text.parse::<u64>() {
            Ok(number) if number == i64::MIN.unsigned_abs() => Ok(None),
            Ok(number) => i64::try_from(number).map(|n| Some(Node::Int(n))).map_err(|_| wrong("int")),
            Err(_) => Err(wrong("int")),
        }
    }

    /// A string or bytes, with their prefixes `r` and `b`; none when the text begins otherwise.
    fn string(&mut self) -> Result<Option<Node>, SyntaxError> {
        let (at, rest) = (self.at, self.rest());
        let prefix = rest.find(|c: char| !matches!(c, 'r' | 'R' | 'b' | 'B')).unwrap_or(rest.len());
        let flags = rest[..prefix].to_ascii_lowercase();
        let quoted = &rest[prefix..];
        if !matches!(flags.as_str(), "" | "r" | "b" | "br" | "rb") || !quoted.starts_with(['"', '\'']) {
            return Ok(None);
        }
        let (is_raw, is_bytes) = (flags.contains('r'), flags.contains('b'));
        let quote = &quoted[..1];
        let triple = quote.repeat(3);
        let delimiter = if quoted.starts_with(&triple) { triple.as_str() } else { quote };
        let body = &quoted[delimiter.len()..];
        let mut out = Vec::new();
        let mut characters = body.char_indices();
        while let Some((index, c)) = characters.next() {
            if body[index..].starts_with(delimiter) {
                self.at += prefix + delimiter.len() * 2 + index;
                return Ok(Some(if is_bytes {
                    Node::Bytes(Arc::new(out))
                } else {
                    // Only whole characters have been added.
                    Node::String(String::from_utf8_lossy(&out).into())
                }));
            }
            if c == '\n' && delimiter.len() == 1 {
                break;
            }
            if c != '\\' || is_raw {
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                continue;
            }
            let escape = escape(&body[index + 1..], is_bytes);
            let (length, bytes) =
                escape.ok_or_else(|| SyntaxError::new(at, "invalid escape sequence in string literal".to_owned()))?;
            out.extend_from_slice(&bytes);
            for _ in 0..length {
                characters.next();
            }
        }
        Err(unknown(at, rest))
    }
}

fn word(text: &str) -> Token<'_> {
    match text {
        "true" => Token::Literal(Node::Bool(true)),
        "false" => Token::Literal(Node::Bool(false)),
        "null" => Token::Literal(Node::Null),
        "in" => Token::Symbol("in"),
        other => Token::Ident(other),
    }
}

/// Whether a name is kept by the grammar.
pub fn is_reserved(name: &str) -> bool {
    RESERVED.contains(&name)
}

fn unknown(at: usize, rest: &str) -> SyntaxError {
    let start: String = rest.chars().take(2).collect();
    SyntaxError::new(at, format!("Syntax error: token recognition error at: '{}'", start.replace('\n', "\\n")))
}

/// What follows a backslash: its length in characters, and the bytes it stands for.
fn escape(text: &str, is_bytes: bool) -> Option<(usize, Vec<u8>)> {
    let first = text.chars().next()?;
    let plain = match first {
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        '\\' | '\'' | '"' | '`' | '?' => first as u8,
        _ => 0,
    };
    if plain != 0 {
        return Some((1, vec![plain]));
    }
    let (skip, digits, radix) = match first {
        'x' | 'X' => (1, 2, 16),
        'u' => (1, 4, 16),
        'U' => (1, 8, 16),
        '0'..='3' => (0, 3, 8),
        _ => return None,
    };
    let code = u32::from_str_radix(text.get(skip..skip + digits)?, radix).ok()?;
    let length = skip + digits;
    if is_bytes {
        return u8::try_from(code).ok().filter(|_| !matches!(first, 'u' | 'U')).map(|byte| (length, vec![byte]));
    }
    let c = char::from_u32(code)?;
    Some((length, c.to_string().into_bytes()))
}
