//! Tokens to trees, with the precedence of the specification (<https://github.com/google/cel-spec>).

use super::ast::{Binary, Bind, Entry, Expr, Fold, Item, Loop, Node};
use super::lex::{Lexer, Token, is_reserved};
use super::library;
use std::sync::Arc;

/// Levels of a tree. Walks recurse this deep at most.
pub const DEPTH_MAX: u16 = 200;
/// Parentheses within parentheses; each takes more of the stack than a level of the tree.
const NESTING_MAX: u16 = 64;
/// Characters of an expression (upstream's bound).
const LENGTH_MAX: usize = 100_000;

/// What is wrong with an expression, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// Offset in bytes.
    pub at: usize,
    pub text: String,
}

impl SyntaxError {
    pub(crate) fn new(at: usize, text: impl Into<String>) -> SyntaxError {
        SyntaxError { at, text: text.into() }
    }

    /// As upstream shows it: place, text, and the line with a mark under the place.
    pub fn render(&self, source: &str) -> String {
        let at = self.at.min(source.len());
        let before = source.get(..at).unwrap_or_default();
        let line = before.matches('\n').count();
        let column = before.rsplit('\n').next().unwrap_or_default().chars().count();
        let shown = source.lines().nth(line).unwrap_or_default();
        format!("ERROR: <input>:{}:{}: {}\n | {shown}\n | {}^", line + 1, column + 1, self.text, ".".repeat(column))
    }
}

/// Reads an expression.
///
/// # Errors
/// The first thing that is wrong with it.
pub fn parse(source: &str) -> Result<Expr, SyntaxError> {
    if source.len() > LENGTH_MAX {
        let text = format!("expression code point size exceeds limit: size: {}, limit {LENGTH_MAX}", source.len());
        return Err(SyntaxError::new(0, text));
    }
    let mut lexer = Lexer::new(source);
    let (at, token) = lexer.token()?;
    let mut parser = Parser { lexer, at, token, nesting: 0 };
    let expr = parser.expression()?;
    match parser.token {
        Token::End => Ok(expr),
        _ => Err(parser.unexpected("<EOF>")),
    }
}

struct Parser<'s> {
    lexer: Lexer<'s>,
    /// The current token, and its offset.
    token: Token<'s>,
    at: usize,
    nesting: u16,
}

type Parsed<T = Expr> = Result<T, SyntaxError>;

/// Operators by how strongly they bind, weakest first.
fn binary(symbol: &str) -> Option<(u8, Binary)> {
    Some(match symbol {
        "==" => (1, Binary::Equal),
        "!=" => (1, Binary::NotEqual),
        "<" => (1, Binary::Less),
        "<=" => (1, Binary::LessEqual),
        ">" => (1, Binary::Greater),
        ">=" => (1, Binary::GreaterEqual),
        "in" => (1, Binary::In),
        "+" => (2, Binary::Add),
        "-" => (2, Binary::Subtract),
        "*" => (3, Binary::Multiply),
        "/" => (3, Binary::Divide),
        "%" => (3, Binary::Remainder),
        _ => return None,
    })
}

/// A node over others.
fn over(at: usize, below: u16, node: Node) -> Parsed {
    if below >= DEPTH_MAX {
        return Err(SyntaxError::new(at, format!("expression recursion limit exceeded: {DEPTH_MAX}")));
    }
    Ok(Expr { at, depth: below + 1, node })
}

fn deepest<'e>(parts: impl IntoIterator<Item = &'e Expr>) -> u16 {
    parts.into_iter().map(|part| part.depth).max().unwrap_or(0)
}

impl<'s> Parser<'s> {
    fn advance(&mut self) -> Parsed<()> {
        (self.at, self.token) = self.lexer.token()?;
        Ok(())
    }

    fn is(&self, symbol: &str) -> bool {
        matches!(self.token, Token::Symbol(found) if found == symbol)
    }

    /// Takes a symbol if it is there.
    fn take(&mut self, symbol: &str) -> Parsed<bool> {
        let is = self.is(symbol);
        if is {
            self.advance()?;
        }
        Ok(is)
    }

    fn expect(&mut self, symbol: &str) -> Parsed<()> {
        if self.take(symbol)? { Ok(()) } else { Err(self.unexpected(&format!("'{symbol}'"))) }
    }

    fn unexpected(&self, wanted: &str) -> SyntaxError {
        let found = match &self.token {
            Token::End => "<EOF>".to_owned(),
            Token::Symbol(symbol) => format!("'{symbol}'"),
            Token::Ident(name) => format!("'{name}'"),
            Token::Literal(_) | Token::Smallest => "literal".to_owned(),
        };
        SyntaxError::new(self.at, format!("Syntax error: mismatched input {found} expecting {wanted}"))
    }

    /// `condition ? yes : no`, or what binds stronger.
    fn expression(&mut self) -> Parsed {
        if self.nesting >= NESTING_MAX {
            return Err(SyntaxError::new(self.at, format!("expression recursion limit exceeded: {NESTING_MAX}")));
        }
        self.nesting += 1;
        let expr = self.choice();
        self.nesting -= 1;
        expr
    }

    fn choice(&mut self) -> Parsed {
        let condition = self.any()?;
        let at = self.at;
        if !self.take("?")? {
            return Ok(condition);
        }
        let yes = self.any()?;
        self.expect(":")?;
        let no = self.expression()?;
        let below = deepest([&condition, &yes, &no]);
        over(at, below, Node::Choose(Box::new([condition, yes, no])))
    }

    fn any(&mut self) -> Parsed {
        self.joined("||", Parser::all, Node::Or)
    }

    fn all(&mut self) -> Parsed {
        self.joined("&&", |parser| parser.operators(1), Node::And)
    }

    fn joined(&mut self, symbol: &str, part: impl Fn(&mut Self) -> Parsed, node: impl Fn(Vec<Expr>) -> Node) -> Parsed {
        let first = part(self)?;
        let at = self.at;
        if !self.is(symbol) {
            return Ok(first);
        }
        let mut parts = vec![first];
        while self.take(symbol)? {
            parts.push(part(self)?);
        }
        over(at, deepest(&parts), node(parts))
    }

    /// Operators that bind at least as strongly as `level`; those of one level from the left.
    fn operators(&mut self, level: u8) -> Parsed {
        let mut left = self.unary()?;
        while let Token::Symbol(symbol) = self.token {
            let Some((strength, operator)) = binary(symbol).filter(|(strength, _)| *strength >= level) else { break };
            let at = self.at;
            self.advance()?;
            let right = self.operators(strength + 1)?;
            let below = deepest([&left, &right]);
            left = over(at, below, Node::Binary(operator, Box::new(left), Box::new(right)))?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        let mut signs = Vec::new();
        while self.is("!") || self.is("-") {
            signs.push((self.at, self.is("-")));
            self.advance()?;
        }
        // The sign belongs to the number: the smallest integer has no positive counterpart.
        if let Some((at, true)) = signs.last() {
            let negated = match &self.token {
                Token::Literal(Node::Int(number)) => Some(Node::Int(-number)),
                Token::Literal(Node::Double(number)) => Some(Node::Double(-number)),
                Token::Smallest => Some(Node::Int(i64::MIN)),
                _ => None,
            };
            if let Some(negated) = negated {
                (self.at, self.token) = (*at, Token::Literal(negated));
                signs.pop();
            }
        }
        let mut expr = self.member()?;
        for (at, negates) in signs.into_iter().rev() {
            let (below, expr_) = (expr.depth, Box::new(expr));
            expr = over(at, below, if negates { Node::Negate(expr_) } else { Node::Not(expr_) })?;
        }
        Ok(expr)
    }

    /// A value and what is selected from it.
    fn member(&mut self) -> Parsed {
        let mut expr = self.primary()?;
        loop {
            let at = self.at;
            if self.take(".")? {
                let optional = self.take("?")?;
                let Token::Ident(name) = self.token else { return Err(self.unexpected("IDENTIFIER")) };
                self.advance()?;
                let open = self.at;
                if !optional && self.take("(")? {
                    let args = self.arguments()?;
                    expr = call_of(open, expr, name, args)?;
                } else {
                    let (below, of) = (expr.depth, Box::new(expr));
                    expr = over(at, below, Node::Select { of, field: name.to_owned(), optional })?;
                }
            } else if self.take("[")? {
                let optional = self.take("?")?;
                let key = self.expression()?;
                self.expect("]")?;
                let below = deepest([&expr, &key]);
                expr = over(at, below, Node::Index { of: Box::new(expr), key: Box::new(key), optional })?;
            } else if self.is("{") && struct_name(&expr).is_some() {
                let name = struct_name(&expr).unwrap_or_default();
                expr = self.structure(at, name)?;
            } else {
                return Ok(expr);
            }
        }
    }

    /// What is between parentheses, up to and including the closing one.
    fn arguments(&mut self) -> Parsed<Vec<Expr>> {
        let mut args = Vec::new();
        while !self.take(")")? {
            args.push(self.expression()?);
            if !self.take(",")? {
                self.expect(")")?;
                break;
            }
        }
        Ok(args)
    }

    fn primary(&mut self) -> Parsed {
        let at = self.at;
        match std::mem::replace(&mut self.token, Token::End) {
            Token::Literal(node) => {
                self.advance()?;
                Ok(Expr { at, depth: 1, node })
            }
            Token::Smallest => Err(SyntaxError::new(at, "invalid int literal")),
            Token::Ident(name) => {
                self.advance()?;
                let open = self.at;
                if self.take("(")? {
                    let args = self.arguments()?;
                    return call(open, name, args);
                }
                if is_reserved(name) {
                    return Err(SyntaxError::new(at, format!("reserved identifier: {name}")));
                }
                Ok(Expr { at, depth: 1, node: Node::Ident(name.to_owned()) })
            }
            Token::Symbol("(") => {
                self.advance()?;
                let expr = self.expression()?;
                self.expect(")")?;
                Ok(expr)
            }
            Token::Symbol("[") => {
                self.advance()?;
                let items = self.items("]", |parser| {
                    let optional = parser.take("?")?;
                    Ok(Item { value: parser.expression()?, optional })
                })?;
                over(at, deepest(items.iter().map(|item| &item.value)), Node::List(items))
            }
            Token::Symbol("{") => {
                self.advance()?;
                let entries = self.items("}", |parser| {
                    let optional = parser.take("?")?;
                    let key = parser.expression()?;
                    parser.expect(":")?;
                    Ok(Entry { key, value: parser.expression()?, optional })
                })?;
                over(at, deepest(entries.iter().flat_map(|entry| [&entry.key, &entry.value])), Node::Map(entries))
            }
            Token::Symbol(".") => {
                // A leading dot names the root scope, of which there is only one.
                self.advance()?;
                if matches!(self.token, Token::Ident(_)) { self.primary() } else { Err(self.unexpected("IDENTIFIER")) }
            }
            other => {
                self.token = other;
                Err(self.unexpected("{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM, STRING, IDENTIFIER}"))
            }
        }
    }

    fn items<T>(&mut self, end: &str, one: impl Fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut all = Vec::new();
        while !self.take(end)? {
            all.push(one(self)?);
            if !self.take(",")? {
                self.expect(end)?;
                break;
            }
        }
        Ok(all)
    }

    fn structure(&mut self, at: usize, name: String) -> Parsed {
        self.advance()?;
        let fields = self.items("}", |parser| {
            let optional = parser.take("?")?;
            let Token::Ident(field) = parser.token else { return Err(parser.unexpected("IDENTIFIER")) };
            parser.advance()?;
            parser.expect(":")?;
            Ok((Arc::<str>::from(field), Item { value: parser.expression()?, optional }))
        })?;
        over(at, deepest(fields.iter().map(|(_, item)| &item.value)), Node::Struct { name: name.into(), fields })
    }
}

/// `Object.spec` when the expression is a plain path.
fn struct_name(expr: &Expr) -> Option<String> {
    match &expr.node {
        Node::Ident(name) => Some(name.clone()),
        Node::Select { of, field, optional: false } => Some(format!("{}.{field}", struct_name(of)?)),
        _ => None,
    }
}

fn call(at: usize, name: &str, mut args: Vec<Expr>) -> Parsed {
    if name == "has" && args.len() == 1 {
        return match args.pop() {
            Some(Expr { at, depth, node: Node::Select { of, field, optional: false } }) => {
                Ok(Expr { at, depth, node: Node::Has { of, field } })
            }
            other => Err(SyntaxError::new(other.map_or(at, |arg| arg.at), "invalid argument to has() macro")),
        };
    }
    over(at, deepest(&args), Node::Call { name: name.to_owned(), target: None, args })
}

/// The name that a macro gives to something.
fn name_of(expr: Expr) -> Parsed<String> {
    match expr.node {
        Node::Ident(name) => Ok(name),
        _ => Err(SyntaxError::new(expr.at, "argument must be a simple name")),
    }
}

/// A call of a method, which may be a macro or a function of a namespace.
fn call_of(at: usize, target: Expr, name: &str, mut args: Vec<Expr>) -> Parsed {
    if let Node::Ident(space) = &target.node {
        if space == "cel" && name == "bind" && args.len() == 3 {
            let mut args = args.into_iter();
            // Three were counted.
            let (Some(name), Some(value), Some(body)) = (args.next(), args.next(), args.next()) else {
                return Err(SyntaxError::new(at, "invalid arguments to cel.bind()"));
            };
            let below = deepest([&value, &body]);
            return over(at, below, Node::Bind(Box::new(Bind { name: name_of(name)?, value, body })));
        }
        let qualified = format!("{space}.{name}");
        if library::is_namespaced(&qualified) {
            return over(at, deepest(&args), Node::Call { name: qualified, target: None, args });
        }
    }
    // Macro, number of names, whether there may be a filter before the body.
    let (fold, names, filters) = match (name, args.len()) {
        ("all", 2) => (Fold::All, 1, false),
        ("all", 3) => (Fold::All, 2, false),
        ("exists", 2) => (Fold::Exists, 1, false),
        ("exists", 3) => (Fold::Exists, 2, false),
        ("exists_one" | "existsOne", 2) => (Fold::ExistsOne, 1, false),
        ("exists_one" | "existsOne", 3) => (Fold::ExistsOne, 2, false),
        ("map", 2) => (Fold::List, 1, false),
        ("map", 3) => (Fold::List, 1, true),
        ("filter", 2) => (Fold::Filter, 1, false),
        ("transformList", 3) => (Fold::List, 2, false),
        ("transformList", 4) => (Fold::List, 2, true),
        ("transformMap", 3) => (Fold::Map, 2, false),
        ("transformMap", 4) => (Fold::Map, 2, true),
        ("transformMapEntry", 3) => (Fold::Entries, 2, false),
        ("transformMapEntry", 4) => (Fold::Entries, 2, true),
        ("sortBy", 2) => (Fold::Sort, 1, false),
        ("optMap", 2) => (Fold::Optional, 1, false),
        ("optFlatMap", 2) => (Fold::OptionalFlat, 1, false),
        _ => {
            let below = deepest(args.iter().chain([&target]));
            return over(at, below, Node::Call { name: name.to_owned(), target: Some(Box::new(target)), args });
        }
    };
    let Some(body) = args.pop() else { return Err(SyntaxError::new(at, "missing argument")) };
    let filter = if filters { args.pop() } else { None };
    let Some(value) = args.pop() else { return Err(SyntaxError::new(at, "missing argument")) };
    let key = if names == 2 { args.pop().map(name_of).transpose()? } else { None };
    let below = deepest([&target, &body].into_iter().chain(&filter));
    let value = name_of(value)?;
    over(at, below, Node::Loop(Box::new(Loop { fold, range: target, key, value, filter, body })))
}
