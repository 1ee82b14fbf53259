//! Expressions of upstream's documentation and what they are worth.

use super::*;
use serde_json::{Value as Json, json};

fn eval_with(source: &str, self_: &Json, ty: Type) -> Result<String, String> {
    let scope = Scope::default().with("self", ty.clone());
    let program = Program::compile(source, &scope)?;
    let variables = |name: &str, _: &mut Budget| Ok((name == "self").then(|| Value::of(self_, &ty)));
    program
        .evaluate(&variables, None, &mut Budget::per_call())
        .map(|value| format!("{value:?}"))
        .map_err(|error| error.to_string())
}

fn holds(source: &str, self_: &Json) {
    assert_eq!(eval_with(source, self_, Type::Dyn).as_deref(), Ok("Bool(true)"), "{source}");
}

#[test]
fn the_language() {
    let self_ = json!({"a": 1, "list": [1, 2, 3], "map": {"x": "1", "y": "2"}, "name": "web-1", "f": 1.5});
    for source in [
        "1 + 2 * 3 == 7 && (1 + 2) * 3 == 9 && 7 % 4 == 3 && -7 / 2 == -3",
        "-9223372036854775808 < 0 && 0x10 == 16 && 1u < 2u && 1.5e1 == 15.0",
        "'a\\n\\x41\\u0042\\103' == \"a\\nABC\" && r'\\d' == '\\\\d' && b'ab' == bytes('ab') && '''a'b''' == \"a'b\"",
        "self.a == 1 && self['a'] == 1 && has(self.a) && !has(self.b)",
        "self.list.all(x, x > 0) && self.list.exists(x, x == 3) && self.list.exists_one(x, x == 3)",
        "self.list.map(x, x * 2) == [2, 4, 6] && self.list.map(x, x > 1, x * 2) == [4, 6]",
        "self.list.filter(x, x != 2) == [1, 3] && 2 in self.list && 'x' in self.map",
        "self.map.all(k, self.map[k] != '') && self.map.exists(k, v, k == 'y' && v == '2')",
        "[3, 1, 2].transformList(i, v, i == 1 ? v : 0) == [0, 1, 0]",
        "{'a': 1}.transformMap(k, v, v + 1) == {'a': 2}",
        "[{'n': 2}, {'n': 1}].sortBy(x, x.n)[0].n == 1",
        "cel.bind(x, self.a + 1, x * x) == 4",
        "self.?b.orValue(7) == 7 && self.?a.hasValue() && self.map[?'z'] == optional.none()",
        "optional.of(1).optMap(x, x + 1).value() == 2 && [?self.?b, 1] == [1]",
        "!has(dyn(null).spec) && !has(self.a.b) && dyn(null).?spec.orValue(1) == 1 && !dyn(null)[?'a'].hasValue()",
        "optional.unwrap([self.?a, self.?b]) == [1] && [self.?b].unwrapOpt() == []",
        "type(self.?a) == optional_type && type(duration('1s')) == google.protobuf.Duration",
        "true || self.nothing.at.all == 1",
        "(self.nothing == 1 || true) && !(self.nothing == 1 && false)",
        "type(self.a) == int && type('a') == string && dyn(1) == 1.0",
        "int('12') == 12 && string(12) == '12' && double('1.5') == 1.5 && string(1.5) == '1.5' && bool('true')",
        "self.f > 1 && self.a < 1.5",
        "timestamp('2024-02-29T12:30:00Z').getDayOfMonth() == 28 && timestamp('2024-01-01T00:00:00Z').getFullYear() == 2024",
        "timestamp('2024-01-01T00:00:00Z') + duration('1h') == timestamp('2024-01-01T01:00:00Z')",
        "timestamp('2026-07-01T10:00:00Z').getHours('Europe/Berlin') == 12",
        "duration('90m').getHours() == 1 && duration('1h') > duration('59m')",
        "size('héllo') == 5 && 'héllo'.size() == 5 && size([1, 2]) == 2",
        "self.name.matches('^[a-z]+-[0-9]+$') && self.name.startsWith('web') && self.name.contains('b-')",
    ] {
        holds(source, &self_);
    }
}

#[test]
fn the_libraries() {
    for source in [
        "'a,b,c'.split(',') == ['a', 'b', 'c'] && ['a', 'b'].join('-') == 'a-b' && 'ABC'.lowerAscii() == 'abc'",
        "'tacocat'.indexOf('a', 2) == 5 && 'tacocat'.lastIndexOf('a', 4) == 1 && 'héllo'.lastIndexOf('l') == 3",
        "'tacocat'.indexOf('cat') == 4 && 'abc'.substring(1) == 'bc' && ' a '.trim() == 'a' && 'abc'.charAt(0) == 'a'",
        "'aXbX'.replace('X', '-') == 'a-b-' && 'abc 123'.find('[0-9]+') == '123'",
        "'%s has %d'.format(['x', 2]) == 'x has 2'",
        "[1, 2, 3].isSorted() && [1, 2, 3].sum() == 6 && [3, 1].min() == 1 && [3, 1].max() == 3",
        "[1, 2, 2].distinct() == [1, 2] && [3, 1, 2].sort() == [1, 2, 3] && [[1], [2]].flatten() == [1, 2]",
        "sets.contains([1, 2], [1]) && sets.equivalent([1, 2], [2, 1]) && sets.intersects([1], [1, 2])",
        "url('https://user@example.com:80/a?b=c').getHostname() == 'example.com' && isURL('https://a') && !isURL('a b')",
        "quantity('1Gi').isGreaterThan(quantity('500Mi')) && quantity('50k') == quantity('50000') && !isQuantity('x')",
        "quantity('1').add(quantity('1')).asInteger() == 2 && quantity('50Mi').compareTo(quantity('50Mi')) == 0",
        "url('http://localhost/keys').getScheme() == 'http' && url('/a:b').getScheme() + url('/a').getHost() == ''",
        "url('https://a:443').getPort() == '443' && url('https://u:p@A:443/').getHost() == 'A:443'",
        "url('http://[::1]').getPort() == '' && url('http://[::1]:80').getHostname() == '::1'",
        "url('/a b?c=d').getEscapedPath() == '/a%20b' && url('/?c=d').getQuery() == {'c': ['d']}",
        "url('http://a') == url('http://a') && !isURL('https://\\na') && !isURL(' https://a')",
        "isCIDR('1::8/64') && !isCIDR('10.10.010.0/24') && !isCIDR('1:2:3:4::5:6:7:8/64')",
        "ip('10.0.0.1').family() == 4 && isIP('::1') && cidr('10.0.0.0/8').containsIP('10.1.1.1') && !isCIDR('x')",
        "semver('1.2.3').isLessThan(semver('1.10.0')) && semver('1.2.3').minor() == 2 && isSemver('1.0.0')",
        "!format.dns1123Label().validate('my-name').hasValue() && format.dns1123Label().validate('My').hasValue()",
        "format.named('uuid').value().validate('x').hasValue() && !format.named('boat').hasValue()",
        "format.dns1123Label().validate('My').value()[0].startsWith('a lowercase RFC 1123 label must')",
        "type(ip('::1')) == net.IP && type(cidr('::/0')) == net.CIDR && net.IP != net.CIDR",
        "url('https://a?b=/').getEscapedPath() == '' && url('https://a/').getEscapedPath() == '/'",
        "'abc'.lastIndexOf('a', 9) == -1 && 'abc'.indexOf('', 9) == 3 && 'abc'.lastIndexOf('', 1) == 1",
        "[1, 2].includes(2) && ![1].includes('a') && 'ab'.includes('ab') && !'ab'.includes('a')",
        "sign(quantity('-1')) == -1 && int(duration('1s')) == 1000000000",
        "optional.of(1).orValue(1 / 0) == 1 && optional.of(1).or(optional.of(1 / 0)).value() == 1",
        "lists.range(3) == [0, 1, 2] && [1, 2].first().value() == 1 && ![].last().hasValue()",
        "strings.quote('a') == '\"a\"' && [1, 2, 3].slice(1, 3) == [2, 3] && [1, 2].reverse() == [2, 1]",
    ] {
        holds(source, &Json::Null);
    }
}

#[test]
fn errors_name_what_is_wrong_and_where() {
    let object = Type::object("object", [("x", Type::Int), ("name", Type::STRING)]);
    let error = |source: &str| eval_with(source, &json!({}), object.clone()).unwrap_err();
    assert_eq!(error("self.z == 100"), "ERROR: <input>:1:5: undefined field 'z'\n | self.z == 100\n | ....^");
    assert!(error("self = 42").starts_with("ERROR: <input>:1:6: Syntax error: token recognition error at: '= '"));
    assert!(error("self.x == 'a'").contains("found no matching overload for '_==_' applied to '(int, string)'"));
    assert!(error("self.x.foo()").contains("undeclared reference to 'foo' (in container '')"));
    assert!(
        error("self.name.startsWith(1)")
            .contains("found no matching overload for 'startsWith' applied to 'string.(int)'")
    );
    assert!(error("other == 1").contains("undeclared reference to 'other'"));
    assert!(error("self.name.matches('(')").contains("invalid matches argument"));
    assert!(error("has(self)").contains("invalid argument to has() macro"));
    assert_eq!(error("self.x > 0"), "no such key: x");
    assert_eq!(error("1 / 0 == 1"), "division by zero");
    assert_eq!(error("[1][2] == 1"), "index out of bounds: 2");
    assert_eq!(error("dyn([1, 'a', 2.5]).sort() == []"), "list elements must have the same type");
}

#[test]
fn new_expressions_use_only_what_the_previous_version_compiles() {
    let scope = || Scope::default().with("Object{}", Type::Dyn);
    let is_new = |source: &str| Program::compile(source, &scope().for_new_expressions()).is_ok();
    let added = ["sign(quantity('1'))", "int(duration('1s'))", "Object{a: 1}.a"];
    assert!(added.into_iter().all(is_new) && !is_new("[1].includes(1)"));
    assert!(added.into_iter().chain(["[1].includes(1)"]).all(|source| Program::compile(source, &scope()).is_ok()));
}

#[test]
fn wrong_arguments_fail() {
    let sources = ["lists.range(-1) == []", "dyn(1).orValue(2) == 1", "timestamp(0).getHours('+00:60') == 1"];
    for source in sources {
        assert!(eval_with(source, &Json::Null, Type::Dyn).is_err(), "{source}");
    }
}

#[test]
fn nothing_goes_on_for_ever() {
    let deep = |open: &str, close: &str, levels: usize| format!("{}1{}", open.repeat(levels), close.repeat(levels));
    for source in [
        deep("(", ")", 100_000 / 2 - 1),
        deep("[", "]", 40_000),
        "!".repeat(90_000) + "true",
        "-".repeat(90_000) + "1",
        "a".to_owned() + &".a".repeat(40_000),
        "1".to_owned() + &"+1".repeat(40_000),
        "1".to_owned() + &"?1:1".repeat(20_000),
        ".".repeat(90_000),
        "x".repeat(200_000),
    ] {
        assert!(Program::compile(&source, &Scope::default().with("a", Type::Dyn)).is_err());
    }
    let items = json!(vec![1; 1000]);
    let nested = "self.all(a, self.all(b, self.all(c, self.all(d, self.all(e, a + b + c + d + e > 0)))))";
    assert_eq!(eval_with(nested, &items, Type::Dyn).unwrap_err(), Failure::Exceeded.to_string());
    let doubled = |inner: &str| {
        let names: String =
            (0..60).map(|n| format!("cel.bind(x{}, {}, ", n + 1, inner.replace('$', &format!("x{n}")))).collect();
        format!("cel.bind(x0, ['aaaaaaaaaa'], {names}x60{})", ")".repeat(60))
    };
    for source in [
        format!("{} == []", doubled("$ + $")),
        format!("{} == {}", doubled("[$, $]"), doubled("[$, $]")),
        format!("{}.flatten(100) == []", doubled("[$, $]")),
        format!("'%s'.format({}) == ''", doubled("[$, $]")),
        format!("{} == []", doubled("[$.join('a') + $.join('b')]")),
        format!("{} in [{}]", doubled("{'a': $, 'b': $}"), doubled("{'a': $, 'b': $}")),
    ] {
        let error = eval_with(&source, &json!(null), Type::Dyn).unwrap_err();
        assert!(error.contains("limit exceeded") || error.contains("levels deep"), "{error}: {source}");
    }
    let text = json!("a".repeat(1_000_000));
    for bomb in [
        "self.replace('a', self) == ''",
        "'%.999999999f'.format([1.0]) == ''",
        "lists.range(1000000) == []",
        "self.findAll('') == []",
        "lists.range(1000).map(x, self).sort() == []",
        "self.matches('a{20000}b') || true",
        "lists.range(100000).all(x, self.size() > 0)",
    ] {
        assert_eq!(eval_with(bomb, &text, Type::Dyn).unwrap_err(), Failure::Exceeded.to_string(), "{bomb}");
    }
    // Each of half a million places in the text begins like what is looked for.
    holds("self.indexOf(self.substring(500000) + 'b') == -1", &text);
    let doubles: String = (0..31).map(|n| format!("cel.bind(x{}, x{n} + x{n}, ", n + 1)).collect();
    let smallest = format!("cel.bind(x0, duration('-4294967296s'), {doubles}-x31{}", ")".repeat(32));
    assert_eq!(eval_with(&smallest, &text, Type::Dyn).unwrap_err(), "integer overflow");
}

#[test]
fn the_deepest_expressions_fit_on_the_stack() {
    let sources = [
        format!("{}true{}", "[1].all(x, ".repeat(62), ")".repeat(62)),
        format!("[1]{} == [1]", ".map(x, x)".repeat(195)),
        format!("{}true{}", "cel.bind(a, [1], ".repeat(60), ")".repeat(60)),
        format!("{}[1].all(x, true ? [1].map(y, y) == [1] : false){} != {{}}", "{'a': ".repeat(55), "}".repeat(55)),
    ];
    let work = move || sources.iter().for_each(|source| holds(source, &json!(null)));
    std::thread::Builder::new().stack_size(STACK_SIZE).spawn(work).unwrap().join().unwrap();
}

#[test]
fn the_worst_cost_follows_the_sizes() {
    let list =
        |max: u64| Type::List(std::sync::Arc::new(types::List { item: Type::Int, max, merge: Default::default() }));
    let cost = |source: &str, ty: Type| Program::compile(source, &Scope::default().with("self", ty)).unwrap().cost;
    let nested = "self.all(x, self.all(y, y == x))";
    let (small, large) = (cost(nested, list(10)), cost(nested, list(725)));
    assert!(small < 1000 && (1_000_000..10_000_000).contains(&large), "{small} {large}");
    assert!(cost(nested, Type::list(Type::Int)) > 1_000_000_000);
}

#[test]
fn lists_of_maps_are_compared_and_added_by_their_keys() {
    let item = Type::object("item", [("name", Type::STRING), ("v", Type::Int)]);
    let merge = types::Merge::Keys(vec!["name".to_owned()]);
    let list = Type::List(std::sync::Arc::new(types::List { item, max: 10, merge }));
    let self_ = json!([{"name": "a", "v": 1}, {"name": "b", "v": 2}]);
    for source in ["self + self == self", "self.map(x, x.name) == ['a', 'b']"] {
        assert_eq!(eval_with(source, &self_, list.clone()).as_deref(), Ok("Bool(true)"), "{source}");
    }
}

#[test]
fn names_with_dots_come_before_fields_and_are_computed_when_asked_for() {
    let scope = Scope::default().with("variables.x", Type::Int).with("variables", Type::Dyn);
    let program = Program::compile("[1].all(x, x < variables.x) && variables.y == 1", &scope).unwrap();
    assert!(program.uses("variables.x") && program.uses("variables"));
    let other = json!({"x": 0, "y": 1});
    let asked = std::cell::RefCell::new(Vec::new());
    let variables = |name: &str, budget: &mut Budget| {
        asked.borrow_mut().push(name.to_owned());
        budget.spend(10)?;
        Ok(Some(if name == "variables.x" { Value::Int(2) } else { Value::of(&other, &Type::Dyn) }))
    };
    let value = program.evaluate(&variables, None, &mut Budget::per_call()).unwrap();
    assert!(matches!(value, Value::Bool(true)));
    assert_eq!(*asked.borrow(), ["variables.x", "variables"]);
}

#[test]
fn a_declared_name_with_dots_is_present() {
    let scope = Scope::default().with("variables.x", Type::Dyn);
    let program = Program::compile("has(variables.x) && !has(variables.x.y)", &scope).unwrap();
    let value = program.evaluate(&|_: &str, _: &mut Budget| Ok(Some(Value::Null)), None, &mut Budget::per_call());
    assert!(matches!(value, Ok(Value::Bool(true))));
    assert!(Program::compile("has(variables.z)", &scope).is_err());
}

#[test]
fn what_expressions_make_becomes_json() {
    let scope = Scope::default().with("Object{}", Type::Dyn);
    let program = Program::compile("Object{spec: Object.spec{replicas: 3, ?a: optional.none()}}", &scope).unwrap();
    let mut budget = Budget::per_call();
    let value = program.evaluate(&|_: &str, _: &mut Budget| Ok(None), None, &mut budget).unwrap();
    assert_eq!(value.to_json(&mut budget).unwrap(), json!({"spec": {"replicas": 3}}));
}
