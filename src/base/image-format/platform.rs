//! Which images run on this machine, and which of them is preferred: the rules of `github.com/containerd/platforms`.

use std::fmt;

use super::archive::architecture;
use super::json::{Field, fields};

/// The platform that an index entry or a configuration states.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Platform {
    os: String,
    architecture: String,
    variant: String,
    os_features: Vec<String>,
}

/// How well a platform suits a machine; the best sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fit {
    /// The machine runs it. 0 is its own architecture; older ones follow.
    Runs(usize),
    /// No architecture is stated.
    Unstated,
    /// The machine's architecture with extensions that its processor may lack, such as `amd64/v3`.
    Extended,
    Foreign,
}

impl Platform {
    /// How well it suits this machine.
    #[must_use]
    pub fn fit(&self) -> Fit {
        self.fit_on(architecture())
    }

    /// How well it suits a Linux machine of the given architecture.
    #[must_use]
    pub fn fit_on(&self, machine: &str) -> Fit {
        if !(self.os.is_empty() || self.os.eq_ignore_ascii_case("linux")) || !self.os_features.is_empty() {
            return Fit::Foreign;
        }
        let older: &[(&str, &str)] = match machine {
            "amd64" => &[("386", "")],
            "arm64" => &[("arm", "v8"), ("arm", "v7"), ("arm", "v6"), ("arm", "v5")],
            "arm" => &[("arm", "v6"), ("arm", "v5")],
            _ => &[],
        };
        let (architecture, variant) = (self.architecture.to_lowercase(), self.variant.to_lowercase());
        let own = normalize(&architecture, &variant);
        match [normalize(machine, "")].iter().chain(older).position(|known| *known == own) {
            Some(rank) => Fit::Runs(rank),
            None if own.0.is_empty() => Fit::Unstated,
            None if own.0 == machine => Fit::Extended,
            None => Fit::Foreign,
        }
    }
}

impl Field for Platform {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        fields(
            json,
            &mut [
                ("os", &mut self.os),
                ("architecture", &mut self.architecture),
                ("variant", &mut self.variant),
                ("os.features", &mut self.os_features),
            ],
        )
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let os = if self.os.is_empty() { "linux" } else { &self.os };
        let separator = if self.variant.is_empty() { "" } else { "/" };
        write!(formatter, "{os}/{}{separator}{}", self.architecture, self.variant)
    }
}

/// Go's name of an architecture, without the variant that all its processors have.
fn normalize<'a>(architecture: &'a str, variant: &'a str) -> (&'a str, &'a str) {
    match (architecture, variant) {
        ("i386", _) => ("386", ""),
        ("amd64" | "x86_64" | "x86-64", "v1") => ("amd64", ""),
        ("x86_64" | "x86-64", _) => ("amd64", variant),
        ("arm64" | "aarch64", "8" | "v8" | "v8.0") => ("arm64", ""),
        ("aarch64", _) => ("arm64", variant),
        ("arm", "8") => ("arm", "v8"),
        ("armhf", _) | ("arm", "" | "7") => ("arm", "v7"),
        ("armel", _) | ("arm", "6") => ("arm", "v6"),
        ("arm", "5") => ("arm", "v5"),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platforms_are_normalized_and_ranked() {
        for (machine, text, fit) in [
            ("amd64", "linux/amd64", Fit::Runs(0)),
            ("amd64", "Linux/X86_64/v1", Fit::Runs(0)),
            ("amd64", "/x86-64", Fit::Runs(0)),
            ("amd64", "linux/i386", Fit::Runs(1)),
            ("amd64", "linux/amd64/v3", Fit::Extended),
            ("amd64", "linux/", Fit::Unstated),
            ("amd64", "linux/arm64", Fit::Foreign),
            ("amd64", "windows/amd64", Fit::Foreign),
            ("amd64", "unknown/unknown", Fit::Foreign),
            ("arm64", "linux/aarch64/8", Fit::Runs(0)),
            ("arm64", "linux/arm64/v8", Fit::Runs(0)),
            ("arm64", "linux/arm", Fit::Runs(2)),
            ("arm64", "linux/armel", Fit::Runs(3)),
            ("arm64", "linux/arm64/v9", Fit::Extended),
            ("arm64", "linux/386", Fit::Foreign),
            ("arm", "linux/arm/v7", Fit::Runs(0)),
            ("arm", "linux/arm", Fit::Runs(0)),
            ("arm", "linux/armhf", Fit::Runs(0)),
            ("arm", "linux/arm/v6", Fit::Runs(1)),
            ("arm", "linux/arm/5", Fit::Runs(2)),
            ("arm", "linux/arm/v8", Fit::Extended),
            ("arm", "linux/arm64/v8", Fit::Foreign),
        ] {
            let mut parts = text.split('/').map(str::to_owned);
            let [os, architecture, variant] = [(); 3].map(|()| parts.next().unwrap_or_default());
            let platform = Platform { os, architecture, variant, os_features: Vec::new() };
            assert_eq!(platform.fit_on(machine), fit, "{text} on {machine}");
        }
    }
}
