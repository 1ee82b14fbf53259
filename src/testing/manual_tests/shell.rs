//! As much of the shell's syntax as the examples of the manual use.

/// The simple commands of a script as words, without quotes, comments, redirections and here-documents.
pub fn commands(script: &str) -> Vec<Vec<String>> {
    let script = split_here_documents(script).0.replace("\\\n", " ");
    let mut commands = vec![Vec::new()];
    let mut word = String::new();
    let mut is_redirected = false;
    let mut characters = script.chars().chain(['\n']);
    while let Some(mut character) = characters.next() {
        if character == '#' && word.is_empty() {
            characters.by_ref().take_while(|next| *next != '\n').for_each(drop);
            character = '\n';
        }
        if matches!(character, '\'' | '"') {
            word.extend(characters.by_ref().take_while(|next| *next != character));
        } else if character.is_whitespace() || "|;&()<>".contains(character) {
            let finished = std::mem::take(&mut word);
            if !finished.is_empty() && !std::mem::take(&mut is_redirected) {
                commands.last_mut().unwrap().push(finished);
            }
            is_redirected |= matches!(character, '<' | '>');
            if "|;&()\n".contains(character) {
                commands.push(Vec::new());
                is_redirected = false;
            }
        } else {
            word.push(character);
        }
    }
    commands.retain(|words| !words.is_empty());
    commands
}

/// The script without the bodies of its here-documents, and each body with the line that opens it.
pub fn split_here_documents(script: &str) -> (String, Vec<(&str, String)>) {
    let mut rest = String::new();
    let mut documents = Vec::new();
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        rest.extend([line, "\n"]);
        let opener = line.split_once("<<").filter(|(_, after)| !after.starts_with('<'));
        if let Some(end) = opener.and_then(|(_, after)| after.split_whitespace().next()) {
            let body = lines.by_ref().take_while(|line| line.trim() != end.trim_matches(['\'', '"', '-']));
            documents.push((line, body.flat_map(|line| [line, "\n"]).collect()));
        }
    }
    (rest, documents)
}

#[test]
fn a_script_is_split_into_commands() {
    let script = "a 'b; c' \\\n --d > file # e's\nx=$(f g) && h <<'EOF' | i\nj k\nEOF\nl#m";
    let joined: Vec<String> = commands(script).iter().map(|words| words.join(",")).collect();
    assert_eq!(joined, ["a,b; c,--d", "x=$", "f,g", "h", "i", "l#m"]);
}
