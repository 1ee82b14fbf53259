use serde_json::{Value, json};

use super::{to_json, to_string};

/// The output of `kubectl patch --local --type merge -p '{}' -o yaml` for this object.
const KUBECTL: &str = r#"apiVersion: v1
data:
  address: 10.0.0.1:80
  empty: ""
  indented: |2-
     a
    b
  json: '{"a":1}'
  long: A line that is longer than eighty columns is folded at the first space after
    the eightieth column.
  script: |
    a
      b
  size: 100Mi
  tab: "a\tb\n"
  time: "2026-01-01T00:00:00Z"
  word: größe
extra:
- .: {}
  args:
  - --port=80
  - '*'
- - 1.5
  - []
- null
- true
kind: ConfigMap
metadata:
  name: a
"#;

fn assert_reads_as(text: &str, value: &Value) {
    assert_eq!(to_json(text.as_bytes()), Ok((value.clone(), None)), "{text}");
    assert_eq!(&serde_yaml::from_str::<Value>(text).unwrap(), value, "{text}");
}

fn nested(depth: usize, value: Value) -> Value {
    (0..depth).fold(value, |inner, _| Value::from(vec![inner]))
}

#[test]
fn the_styles_are_those_of_kubectl() {
    assert_eq!(to_string(&to_json(KUBECTL.as_bytes()).unwrap().0), KUBECTL);
    assert_eq!(to_string(&json!({})), "{}\n");
}

#[test]
fn strings_that_a_reader_could_take_for_another_type_are_quoted() {
    let ambiguous = ",~,null,y,N,Yes,off,TRUE,<<,=,1,-1,+1,08,0o7,0x_,0b-1,1_000,0xffffffffffffffffff,1.,.5,.1_0,1e3,\
                     1.0e+999,-.inf,.NaN,22:22,-1:2:3.5,2026-1-2,2026-01-02T03:04:05Z,2026-01-02 03:04:05 -5";
    for text in ambiguous.split(',') {
        assert_eq!(to_string(&json!({ text: text })), format!("\"{text}\": \"{text}\"\n"));
    }
    for text in [".", "1.2.3", "500m", "80:80", "10.42.0.0/16", "2026-01-02-backup", "inf", "nope", "-v"] {
        assert_eq!(to_string(&json!([text])), format!("- {text}\n"));
    }
}

#[test]
fn control_characters_and_separators_are_escaped() {
    let characters = "\0\r\u{7f}\u{85}\u{9f}\u{2028}\u{2029}\u{feff}\u{ffff}".chars();
    for (character, escape) in characters.zip(["0", "r", "x7F", "N", "x9F", "L", "P", "uFEFF", "uFFFF"]) {
        assert_eq!(to_string(&format!("a{character}\nb").into()), format!("\"a\\{escape}\\nb\"\n"));
    }
}

#[test]
fn generated_strings_survive_as_keys_and_values() {
    let characters = "a0 \n\t\r\0\u{7f}\u{85}\u{a0}\u{2028}\u{feff}é\u{1f6f6}:#-?'\"\\|>!&*%,[{.<_".chars();
    let words = ["", "---", "...", "\n\n", "  "].map(String::from);
    let pieces: Vec<String> = characters.map(String::from).chain(words).chain(["word ".repeat(26) + "x"]).collect();
    let pairs = pieces.iter().flat_map(|first| pieces.iter().map(move |second| format!("{first}{second}")));
    let mut state = 1u32;
    let mut piece = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        pieces[(state >> 16) as usize % pieces.len()].as_str()
    };
    let longer = (0..2000).map(|round| (0..3 + round % 6).map(|_| piece()).collect::<String>());
    for text in pairs.chain(longer) {
        let text = text.as_str();
        // At this depth every space is beyond the width.
        for value in [json!(text), json!({ text: text }), nested(41, json!([{ text: [text] }, text]))] {
            assert_reads_as(&to_string(&value), &value);
        }
    }
}

#[test]
fn many_deep_lines_are_not_indented() {
    assert_eq!(to_string(&nested(100, vec![0; 1000].into())).lines().count(), 1000);
    let (lines, words) = ("a\n".repeat(90_000), "a ".repeat(90_000) + "\u{85}");
    for inner in [Value::from(vec![0; 90_000]), json!(lines), json!(words), json!({ lines: 0 })] {
        let value = nested(100, inner);
        let text = to_string(&value);
        assert_eq!(text.lines().count(), 1);
        assert_reads_as(&text, &value);
    }
}

#[test]
fn a_list_can_be_written_item_by_item() {
    let items = [json!({"a": "ends in an empty line\n\n"}), nested(100, "a\n".repeat(90_000).into()), json!("last")];
    let text: String = items.iter().map(|item| to_string(&json!([item]))).collect();
    assert_reads_as(&format!("items:\n{text}"), &json!({ "items": items }));
}
