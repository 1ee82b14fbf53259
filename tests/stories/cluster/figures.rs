//! Prints measured times as the tables of docs/figures.md.

use std::time::Duration;

/// Prints one row for each series of times.
pub fn print_times<'a>(title: &str, rows: impl IntoIterator<Item = (&'a str, Vec<Duration>)>) {
    // The test's name may precede this on its line.
    println!("\n| {title} | rounds | shortest, s | median, s | longest, s |\n| --- | --- | --- | --- | --- |");
    for (name, mut times) in rows {
        times.sort_unstable();
        let [shortest, median, longest] = [0, times.len() / 2, times.len() - 1].map(|at| times[at].as_secs_f32());
        println!("| {name} | {} | {shortest:.2} | {median:.2} | {longest:.2} |", times.len());
    }
}
