//! The grammar of `labelSelector=`, with upstream's texts for what is wrong.

use super::{Operator, Requirement};
use crate::field::{FieldError, aggregate};
use crate::names;

/// The requirements of `a=b,c in (d,e),!f`.
pub(super) fn requirements(text: &str) -> Result<Vec<Requirement>, String> {
    Parser { tokens: scan(text), position: 0 }.requirements()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token {
    Error,
    End,
    ClosedPar,
    Comma,
    Not,
    DoubleEquals,
    Equals,
    GreaterThan,
    Identifier,
    In,
    LessThan,
    NotEquals,
    NotIn,
    OpenPar,
}

fn symbol(text: &str) -> Option<Token> {
    Some(match text {
        ")" => Token::ClosedPar,
        "," => Token::Comma,
        "!" => Token::Not,
        "==" => Token::DoubleEquals,
        "=" => Token::Equals,
        ">" => Token::GreaterThan,
        "in" => Token::In,
        "<" => Token::LessThan,
        "!=" => Token::NotEquals,
        "notin" => Token::NotIn,
        "(" => Token::OpenPar,
        _ => return None,
    })
}

fn is_special(c: u8) -> bool {
    matches!(c, b'=' | b'!' | b'(' | b')' | b',' | b'>' | b'<')
}

fn is_blank(c: u8) -> bool {
    matches!(c, b' ' | b'\t' | b'\r' | b'\n')
}

fn scan(text: &str) -> Vec<(Token, String)> {
    let bytes = text.as_bytes();
    let mut tokens = Vec::new();
    let mut at = 0;
    loop {
        while at < bytes.len() && is_blank(bytes[at]) {
            at += 1;
        }
        let start = at;
        match bytes.get(at) {
            None | Some(0) => {
                tokens.push((Token::End, String::new()));
                return tokens;
            }
            Some(c) if is_special(*c) => {
                // The longest run of symbols that is a token.
                let mut found = None;
                while at < bytes.len() && is_special(bytes[at]) {
                    match symbol(&text[start..=at]) {
                        Some(token) => found = Some(token),
                        None if found.is_some() => break,
                        None => {}
                    }
                    at += 1;
                }
                let literal = &text[start..at];
                tokens.push(match found {
                    Some(token) => (token, literal.to_owned()),
                    None => (Token::Error, format!("error expected: keyword found '{literal}'")),
                });
            }
            Some(_) => {
                while at < bytes.len() && bytes[at] != 0 && !is_special(bytes[at]) && !is_blank(bytes[at]) {
                    at += 1;
                }
                let literal = &text[start..at];
                tokens.push((symbol(literal).unwrap_or(Token::Identifier), literal.to_owned()));
            }
        }
    }
}

struct Parser {
    tokens: Vec<(Token, String)>,
    position: usize,
}

impl Parser {
    /// The current token; past the end it stays at the end. As a value, `in` and `notin` are identifiers.
    fn peek(&self, as_value: bool) -> (Token, &str) {
        let index = self.position.min(self.tokens.len() - 1);
        let (token, literal) = &self.tokens[index];
        let token = match token {
            Token::In | Token::NotIn if as_value => Token::Identifier,
            other => *other,
        };
        (token, literal)
    }

    fn next(&mut self, as_value: bool) -> (Token, String) {
        let (token, literal) = self.peek(as_value);
        let taken = (token, literal.to_owned());
        self.position += 1;
        taken
    }

    fn requirements(&mut self) -> Result<Vec<Requirement>, String> {
        let mut requirements = Vec::new();
        loop {
            match self.peek(true) {
                (Token::Identifier | Token::Not, _) => {
                    let requirement =
                        self.requirement().map_err(|error| format!("unable to parse requirement: {error}"))?;
                    requirements.push(requirement);
                    match self.next(true) {
                        (Token::End, _) => break,
                        (Token::Comma, _) => {
                            let (token, literal) = self.peek(true);
                            if token != Token::Identifier && token != Token::Not {
                                return Err(format!("found '{literal}', expected: identifier after ','"));
                            }
                        }
                        (_, literal) => {
                            return Err(format!("found '{literal}', expected: ',' or 'end of string'"));
                        }
                    }
                }
                (Token::End, _) => break,
                (_, literal) => {
                    return Err(format!("found '{literal}', expected: !, identifier, or 'end of string'"));
                }
            }
        }
        Ok(requirements)
    }

    fn requirement(&mut self) -> Result<Requirement, String> {
        let (mut token, mut literal) = self.next(true);
        let negated = token == Token::Not;
        if negated {
            (token, literal) = self.next(true);
        }
        if token != Token::Identifier {
            return Err(format!("found '{literal}', expected: identifier"));
        }
        let key_errors = names::qualified_name(&literal);
        if !key_errors.is_empty() {
            return Err(FieldError::invalid("<nil>", literal, key_errors.join("; ")).to_string());
        }
        let key = literal;
        if matches!(self.peek(true).0, Token::End | Token::Comma) || negated {
            let operator = if negated { Operator::DoesNotExist } else { Operator::Exists };
            return Ok(Requirement { key: key.into(), operator, values: Vec::new() });
        }
        let (operator, exact) = match self.next(false) {
            (Token::In, _) => (Operator::In, false),
            (Token::NotIn, _) => (Operator::NotIn, false),
            (Token::Equals | Token::DoubleEquals, _) => (Operator::In, true),
            (Token::NotEquals, _) => (Operator::NotIn, true),
            (Token::GreaterThan, _) => (Operator::Gt, true),
            (Token::LessThan, _) => (Operator::Lt, true),
            (_, literal) => {
                return Err(format!("found '{literal}', expected: in, notin, =, ==, !=, gt, lt"));
            }
        };
        let mut values = if exact { vec![self.exact_value()?] } else { self.value_list()? };
        values.sort();
        values.dedup();
        check_values(&key, operator, &values)?;
        Ok(Requirement { key: key.into(), operator, values: values.into_iter().map(Into::into).collect() })
    }

    fn exact_value(&mut self) -> Result<String, String> {
        if matches!(self.peek(true).0, Token::End | Token::Comma) {
            return Ok(String::new());
        }
        match self.next(true) {
            (Token::Identifier, literal) => Ok(literal),
            (_, literal) => Err(format!("found '{literal}', expected: identifier")),
        }
    }

    fn value_list(&mut self) -> Result<Vec<String>, String> {
        let (token, literal) = self.next(true);
        if token != Token::OpenPar {
            return Err(format!("found '{literal}' expected: '('"));
        }
        let (token, literal) = self.peek(true);
        let literal = literal.to_owned();
        match token {
            Token::Identifier | Token::Comma => {
                let values = self.identifiers()?;
                if self.next(true).0 != Token::ClosedPar {
                    return Err(format!("found '{literal}', expected: ')'"));
                }
                Ok(values)
            }
            Token::ClosedPar => {
                self.position += 1;
                Ok(vec![String::new()])
            }
            _ => Err(format!("found '{literal}', expected: ',', ')' or identifier")),
        }
    }

    fn identifiers(&mut self) -> Result<Vec<String>, String> {
        let mut values = Vec::new();
        loop {
            match self.next(true) {
                (Token::Identifier, literal) => {
                    values.push(literal);
                    match self.peek(true) {
                        (Token::Comma, _) => {}
                        (Token::ClosedPar, _) => return Ok(values),
                        (_, literal) => return Err(format!("found '{literal}', expected: ',' or ')'")),
                    }
                }
                (Token::Comma, _) => {
                    if values.is_empty() {
                        values.push(String::new());
                    }
                    match self.peek(true).0 {
                        Token::ClosedPar => {
                            values.push(String::new());
                            return Ok(values);
                        }
                        Token::Comma => values.push(String::new()),
                        _ => {}
                    }
                }
                (_, literal) => return Err(format!("found '{literal}', expected: ',', or identifier")),
            }
        }
    }
}

fn check_values(key: &str, operator: Operator, values: &[String]) -> Result<(), String> {
    let mut errors = Vec::new();
    if matches!(operator, Operator::Gt | Operator::Lt) {
        for (index, value) in values.iter().enumerate() {
            if value.parse::<i64>().is_err() {
                let detail = "for 'Gt', 'Lt' operators, the value must be an integer";
                errors.push(FieldError::invalid(format!("values[{index}]"), value.as_str(), detail));
            }
        }
    }
    for (index, value) in values.iter().enumerate() {
        let wrong = names::label_value(value);
        if !wrong.is_empty() {
            errors.push(FieldError::invalid(format!("values[{index}][{key}]"), value.as_str(), wrong.join("; ")));
        }
    }
    aggregate(errors.iter().map(ToString::to_string)).map_or(Ok(()), Err)
}
