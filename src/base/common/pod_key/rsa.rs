//! Generates RSA keys. The crate `rsa` uses the same test of primes, but has an open advisory for its other operations.

use num_bigint_dig::prime::probably_prime;
use num_bigint_dig::{BigUint, ModInverse};
use ring::error::Unspecified;
use ring::rand::SecureRandom;

use super::der;

const PUBLIC_EXPONENT: u32 = 65_537;
/// Rounds of Miller-Rabin before the Lucas test. FIPS 186-5, table B.1, requires 4 for these sizes.
const ROUNDS: usize = 8;

/// An `RSAPrivateKey` (RFC 8017, A.1.2) whose modulus has exactly `bits`, a multiple of 16.
pub fn generate(bits: usize, random: &dyn SecureRandom) -> Result<Vec<u8>, Unspecified> {
    let (one, e) = (BigUint::from(1_u32), BigUint::from(PUBLIC_EXPONENT));
    loop {
        let (p, q) = (prime(bits / 2, random)?, prime(bits / 2, random)?);
        let (p_less_one, q_less_one) = (&p - &one, &q - &one);
        let totient = &p_less_one * &q_less_one;
        let (Some(d), Some(coefficient)) = (inverse(&e, &totient), inverse(&q, &p)) else { continue };
        let (n, d_mod_p, d_mod_q) = (&p * &q, &d % &p_less_one, &d % &q_less_one);
        let numbers = [&n, &e, &d, &p, &q, &d_mod_p, &d_mod_q, &coefficient];
        let numbers = numbers.map(|number| der::integer(&number.to_bytes_be())).concat();
        return Ok(der::sequence(&[&der::integer(&[0]), &numbers]));
    }
}

/// Its two highest bits are set, so that the product of two has twice as many.
fn prime(bits: usize, random: &dyn SecureRandom) -> Result<BigUint, Unspecified> {
    let mut bytes = vec![0_u8; bits / 8];
    loop {
        random.fill(&mut bytes)?;
        bytes[0] |= 0xc0;
        bytes[bits / 8 - 1] |= 1;
        let candidate = BigUint::from_bytes_be(&bytes);
        if probably_prime(&candidate, ROUNDS) {
            return Ok(candidate);
        }
    }
}

fn inverse(number: &BigUint, modulus: &BigUint) -> Option<BigUint> {
    number.mod_inverse(modulus)?.to_biguint()
}
