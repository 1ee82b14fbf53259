use super::*;

fn plenty() -> Steps {
    Steps::new(u64::MAX)
}

#[test]
fn expressions_of_go_match_as_they_do_there() {
    for (pattern, text, matches) in [
        (r"^(\d+|\*)(/\d+)?(\s+(\d+|\*)(/\d+)?){4}$", "* * * * */5", true),
        (r"^\d$", "٣", false),
        (r"^[\w.-]+$", "a-b.c_1", true),
        (r"^{{.*}}$", "{{x}}", true),
        (r"^a{2,3}$", "aaa", true),
        (r"^[[:alpha:]]+$", "abc", true),
        (r"^[][a]+$", "[]a", true),
        (r"^\Qa.b\E$", "a.b", true),
        (r"^\Qa.b\E$", "axb", false),
        (r"^[^\s]+$", "a b", false),
        (r"^\S+$", "ab", true),
        (r"^\D\W$", "é ", true),
        (r"\bé", "é", false),
        (r"^[a&&b]$", "&", true),
        (r"^\p{L}{2}\p{^L}\x{e9}$", "éa1é", true),
        (r"^[\w-.]+$", "a-b.c", true),
        (r"^[\s-a]$", "A", false),
        (r"^\<a\>$", "<a>", true),
        (r"^[+--]\101\0$", ",A\0", true),
        (r"^[\pL-_]$", "-", true),
        (r"a\Bé", "aé", false),
        (r"(?i)^sk[^k]É$", "\u{17f}\u{212a}xé", true),
        (r"(?i)\P{Lu}|[^k]|\W", "k\u{212a}", false),
        (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,32}$", "größe 1", true),
    ] {
        assert_eq!(compile(pattern).unwrap().is_match(text, &mut plenty()), Ok(matches), "{pattern} {text}");
    }
    for malformed in ["(", "[a", "[a-", r"\", r"\1", r"\p{Unknown}", r"\p{", r"\xé", "(?=a)"] {
        assert!(matches!(compile(malformed), Err(Error::Syntax { .. })), "{malformed}");
    }
}

#[test]
fn replacements_are_those_of_go() {
    for (pattern, text, template, expected) in [
        ("a*", "baaé", "-", "-b-é-"),
        ("(a)(?P<rest>b)?", "ab a", "<$1x|${1}x|$rest|$$|${|$9>", "<|ax|b|$|${|> <|ax||$|${|>"),
        (r"\B", "aéa éé", "-", "aéa -é-é-"),
        ("(|a)*", "aa", "-", "-a-a-"),
        ("(?U)(a+)(a+?)", "aaa", "$2,$1", "aa,a"),
    ] {
        assert_eq!(compile(pattern).unwrap().replace_all(text, template, &mut plenty()).unwrap(), expected);
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the library is the reference")]
fn matches_and_groups_are_those_of_the_regex_crate() {
    let parts = ["a", "(a|ab)", "(b*)", "[^a]+?", "(?i:É|b){1,2}", "(?m:^)", "$", "|", "(.)?", "(?s:(a).)*", "^"];
    for number in 0..parts.len().pow(3) {
        let pattern: String = (0..3).map(|place| parts[number / parts.len().pow(place) % parts.len()]).collect();
        let (ours, theirs) = (compile(&pattern).unwrap(), regex::Regex::new(&pattern).unwrap());
        for text in ["", "abab", "aéBb", "ba\naab"] {
            let replaced = ours.replace_all(text, "<$0,$1,$2>", &mut plenty()).unwrap();
            assert_eq!(replaced, theirs.replace_all(text, "<$0,$1,$2>"), "{pattern} {text:?}");
            assert_eq!(ours.is_match(text, &mut plenty()), Ok(theirs.is_match(text)), "{pattern} {text:?}");
        }
    }
}

#[test]
fn repetitions_that_fit_the_regex_crate_fit_the_same_limit() {
    const SIZE: usize = 64 << 10;
    for part in ["a", ".", "[^/]", "[-a-z0-9_.~%!*]", "(?i:[a-z])", "(?i:shop)", "(?:en|de|fr)", "(/[^/]+)", r"\pL"] {
        let pattern = |count: usize| format!("^{part}{{1,{count}}}$");
        let fits = |count: &usize| regex::RegexBuilder::new(&pattern(*count)).size_limit(SIZE).build().is_ok();
        let largest = pattern(Vec::from_iter(1..=1000).partition_point(fits));
        assert_eq!(compile_within(&largest, SIZE).err(), None, "{largest}");
    }
}

#[test]
fn compiling_is_cheap_or_refused() {
    assert!(build(&format!("(?i){}", r"\p{Any}".repeat(600)), SIZE_MAX, &mut Steps::new(400_000)).is_ok());
    assert!(compile(&format!("{}a{}", "(".repeat(240), ")".repeat(240))).is_ok());
    for pattern in [
        "((a{1000}){1000}){1000}".to_owned(),
        format!("(?:{}c){{1000}}", "ab|".repeat(1000)),
        format!("(?i)[{}]", r"\p{Lu}".repeat(1000)),
        format!("[{}]", r"\p{age=15.0}".repeat(1000)),
        "[[:".repeat(1 << 20),
    ] {
        assert_eq!(compile(&pattern).err(), Some(Error::TooLarge), "{pattern:.40}");
    }
}

#[test]
fn searches_pay_for_the_work_that_they_do() {
    let (text, steps) = ("0".repeat(8000), || Steps::new(100_000));
    let regex = |pattern| compile(pattern).unwrap();
    assert_eq!(regex(".*1[01]{600}x").is_match(&text, &mut steps()), Ok(false));
    assert_eq!(regex(".*0[01]{600}x").is_match(&text, &mut steps()), Err(Exhausted));
    assert_eq!(regex(".*0[01]{600}$").find_all(&text, 1, &mut plenty()), Ok(vec![text.as_str()]));
    // The DFA is small, but finding the groups visits each active state at each byte.
    assert_eq!(regex("(.*)0{30}$").is_match(&text, &mut steps()), Ok(true));
    assert!(regex("(.*)0{30}$").captures(&text, &mut steps()).is_err());
    assert!(compile(&"(0?)".repeat(3000)).unwrap().captures("", &mut plenty()).is_err());
    // Many states, of which few are active.
    assert_eq!(regex("^[0-9]{1,1000}$").is_match(&text[..500], &mut steps()), Ok(true));
    assert!(regex(r"^([^/]{0,50})\b(.*)").captures(&text, &mut Steps::new(2_000_000)).is_ok());
    // Each search reads to the end before it settles for one character.
    assert_eq!(regex(".*x|0").find_all(&text, 100, &mut steps()), Err(Exhausted));
    assert_eq!(regex(".*").replace_all(&text, &"$0".repeat(100), &mut steps()), Err(Exhausted));
}

#[test]
fn no_other_crate_can_compile_an_expression() {
    let lock = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../Cargo.lock")).unwrap();
    let own = lock.split("[[package]]\n").filter(|package| package.starts_with("name = \"coracle"));
    let users: Vec<_> = own.filter(|package| package.contains("regex")).filter_map(|it| it.lines().next()).collect();
    assert_eq!(users, [r#"name = "coracle-apimachinery""#], "use coracle_apimachinery::regexp");
}
