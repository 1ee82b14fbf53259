//! The password hashes of htpasswd files.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};

/// Takes about a second; each step doubles that.
const MAX_BCRYPT_COST: u32 = 14;

/// The default of most tools, which takes about 60 ms. The other schemes take less than 5 ms.
const USUAL_BCRYPT_COST: u32 = 10;

/// Whether [`verify`] takes longer than with the usual hashes.
pub(super) fn is_slow(hash: &str) -> bool {
    let cost = hash.strip_prefix("$2").and_then(|rest| rest.split('$').nth(1)?.parse::<u32>().ok());
    cost.is_some_and(|cost| cost > USUAL_BCRYPT_COST)
}

/// Blocks for as long as the hash demands. An unknown or too expensive hash matches nothing.
pub(super) fn verify(password: &[u8], hash: &str) -> bool {
    let computed = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2y", cost, _] => {
            return cost.parse().is_ok_and(|cost: u32| cost <= MAX_BCRYPT_COST)
                && bcrypt::verify(password, hash).unwrap_or(false);
        }
        ["", scheme @ ("apr1" | "1"), salt, _] if salt.len() <= 8 => md5_crypt(password, &format!("${scheme}$"), salt),
        _ if hash.starts_with("{SHA}") => {
            format!("{{SHA}}{}", STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)))
        }
        _ => return false,
    };
    // The time of comparing digests reveals nothing of the hash.
    digest(&SHA256, computed.as_bytes()).as_ref() == digest(&SHA256, hash.as_bytes()).as_ref()
}

/// FreeBSD's MD5 crypt, from which Apache's differs only in `magic`.
fn md5_crypt(password: &[u8], magic: &str, salt: &str) -> String {
    const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const ORDER: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let md5 = |parts: &[&[u8]]| -> [u8; 16] {
        parts.iter().fold(Md5::new(), |hash, part| hash.chain_update(part)).finalize().into()
    };
    let alternate: Vec<u8> =
        md5(&[password, salt.as_bytes(), password]).into_iter().cycle().take(password.len()).collect();
    let halves =
        std::iter::successors(Some(password.len()), |length| Some(length / 2)).take_while(|length| *length > 0);
    let bits: Vec<u8> = halves.map(|length| if length % 2 == 1 { 0 } else { password[0] }).collect();
    let mut sum = md5(&[password, magic.as_bytes(), salt.as_bytes(), &alternate, &bits]);
    for round in 0..1000 {
        let (first, last) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt: &[u8] = if round % 3 == 0 { &[] } else { salt.as_bytes() };
        let middle: &[u8] = if round % 7 == 0 { &[] } else { password };
        sum = md5(&[first, salt, middle, last]);
    }
    let mut text = format!("{magic}{salt}$");
    for group in ORDER {
        let value = group.iter().fold(0, |value, index| (value << 8) | usize::from(sum[*index]));
        text.extend((0..=group.len()).map(|digit| char::from(ALPHABET[(value >> (6 * digit)) & 63])));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_other_programs_match_only_their_password() {
        for (password, hash) in [
            ("secret", "$apr1$2XBUhR6B$E4VoIT/3/t0Lys.OUZsAg0"),
            ("a password of more than 16 bytes", "$apr1$C4hA7Yqt$DLtFbPgahENNp.iBQTG/50"),
            ("secret", "$1$Mx.B/yWE$/0/w1e6RcJMum93HZRfjs/"),
            ("secret", "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="),
            ("secret", "$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"),
        ] {
            assert!(verify(password.as_bytes(), hash), "{hash}");
            assert!(!verify(b"other", hash), "{hash}");
        }
    }

    #[test]
    fn plain_text_and_expensive_hashes_match_nothing() {
        assert!(!verify(b"secret", "secret") && !verify(b"", ""));
        assert!(!verify(b"secret", &format!("$2y$31${}", ".".repeat(53))));
    }
}
