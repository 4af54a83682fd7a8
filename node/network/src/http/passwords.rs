//! Verifies passwords against the hash formats that `htpasswd` writes.
//!
//! Some formats are deliberately slow, so hashing runs on blocking threads with limited concurrency. A verified
//! password is cached as an HMAC under a per-process key. A tenant computes one hash at a time, so its queue delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use aws_lc_rs::hmac;
use base64::engine::general_purpose::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use md5::{Digest, Md5};
use shoal_system::lock::locked;
use tokio::sync::Semaphore;

/// Maximum number of hashes computed concurrently.
const MAX_CONCURRENT: usize = 2;
/// Maximum number of cached passwords. The cache is cleared when it is full.
const MAX_CACHED: usize = 4096;
/// Maximum password length that bcrypt uses, including the terminating zero byte.
const BCRYPT_BYTES: usize = 72;

pub(super) struct PasswordVerifier {
    key: hmac::Key,
    permits: Arc<Semaphore>,
    /// The queue of each tenant that has a hash in progress.
    queues: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    verified: Mutex<BTreeSet<Vec<u8>>>,
}

impl Default for PasswordVerifier {
    fn default() -> Self {
        let key: [u8; 32] = rand::random();
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT)),
            queues: Mutex::default(),
            verified: Mutex::default(),
        }
    }
}

impl PasswordVerifier {
    fn queue_of(&self, tenant: &str) -> Arc<Semaphore> {
        let mut queues = locked(&self.queues);
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::new(Semaphore::new(1));
            queues.insert(tenant.to_owned(), Arc::downgrade(&queue));
            queue
        })
    }

    /// Verifies a user's password. An unknown user takes as long as a known user.
    pub(super) async fn verify(
        &self,
        tenant: &str,
        users: &BTreeMap<String, String>,
        name: &str,
        password: &[u8],
    ) -> bool {
        let known = users.get(name);
        let Some(hash) = known.or_else(|| users.values().next()).cloned() else { return false };
        let text = [hash.as_bytes(), &[0], password].concat();
        let tag = hmac::sign(&self.key, &text).as_ref().to_vec();
        // The set is always consistent, so poisoning is harmless.
        let verified = || locked(&self.verified);
        if verified().contains(&tag) {
            return known.is_some();
        }
        let Ok(turn) = self.queue_of(tenant).acquire_owned().await else { return false };
        // A browser sends many requests with the same password at once.
        if verified().contains(&tag) {
            return known.is_some();
        }
        let Ok(permit) = self.permits.clone().acquire_owned().await else { return false };
        let password = password.to_vec();
        let hashing = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            (matches_hash(&hash, &password), turn)
        });
        let Ok((matches, _turn)) = hashing.await else { return false };
        let is_valid = matches && known.is_some();
        if is_valid {
            let mut verified = verified();
            if verified.len() >= MAX_CACHED {
                verified.clear();
            }
            verified.insert(tag);
        }
        is_valid
    }
}

fn matches_hash(hash: &str, password: &[u8]) -> bool {
    let (computed, expected) = if let Some(expected) = hash.strip_prefix("{SHA}") {
        (STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)).into_bytes(), expected)
    } else if let Some((salt, expected)) =
        hash.strip_prefix("$apr1$").and_then(|rest| rest.split_once('$'))
    {
        (apr1(password, salt.as_bytes()), expected)
    } else {
        let Some((computed, expected)) = bcrypt(hash, password) else { return false };
        return verify_slices_are_equal(&computed, &expected).is_ok();
    };
    verify_slices_are_equal(&computed, expected.as_bytes()).is_ok()
}

/// Returns the computed and the expected bcrypt digest, or `None` if `hash` is not a bcrypt hash.
fn bcrypt(hash: &str, password: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut parts = hash.split('$').skip(2);
    let cost: u32 = parts.next()?.parse().ok().filter(|cost| *cost < 32)?;
    let (salt, expected) = parts.next()?.split_at_checked(22)?;
    let config = GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(base64::engine::DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true);
    let letters = GeneralPurpose::new(&alphabet::BCRYPT, config);
    let salt: [u8; 16] = letters.decode(salt).ok()?.try_into().ok()?;
    let expected = letters.decode(expected).ok()?;
    let mut terminated = password.to_vec();
    terminated.push(0);
    terminated.truncate(BCRYPT_BYTES);
    let mut computed = bcrypt::bcrypt(cost, salt, &terminated).to_vec();
    // The encoded hash omits the last byte.
    computed.truncate(23);
    Some((computed, expected))
}

/// Computes Apache's apr1 hash, which is 1,000 rounds of MD5.
fn apr1(password: &[u8], salt: &[u8]) -> Vec<u8> {
    let of = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let inner = of(&[password, salt, password]);
    let mut text = [password, b"$apr1$", salt].concat();
    text.extend(inner.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        text.push(if length % 2 == 1 { 0 } else { password.first().copied().unwrap_or_default() });
        length /= 2;
    }
    let mut last = of(&[&text]);
    for round in 0..1000 {
        let odd = round % 2 == 1;
        let (first, end): (&[u8], &[u8]) = if odd { (password, &last) } else { (&last, password) };
        let salt: &[u8] = if round % 3 == 0 { &[] } else { salt };
        let middle: &[u8] = if round % 7 == 0 { &[] } else { password };
        last = of(&[first, salt, middle, end]);
    }
    encode_apr1(&last)
}

/// Encodes a digest with apr1's alphabet and byte order.
fn encode_apr1(digest: &[u8; 16]) -> Vec<u8> {
    const LETTERS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const ORDER: [[usize; 3]; 5] = [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]];
    let mut out = Vec::with_capacity(22);
    let mut write = |mut number: u32, letters: usize| {
        for _ in 0..letters {
            out.push(LETTERS[(number % 64) as usize]);
            number /= 64;
        }
    };
    for order in ORDER {
        let number = order.iter().fold(0, |number, at| number << 8 | u32::from(digest[*at]));
        write(number, 4);
    }
    write(u32::from(digest[11]), 2);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_correct_password_matches_a_hash() {
        for (password, hash) in [
            ("test", "$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/"),
            ("test2", "$apr1$d9hr9HBB$4HxwgUir3HP4EsggP/QNo0"),
            ("test", "{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M="),
            ("a", "$2a$06$m0CrhHm10qJ3lXRY.5zDGO3rS2KdeeWLuGmsfGlMfOxih58VYVfxe"),
        ] {
            assert!(matches_hash(hash, password.as_bytes()), "{hash}");
            assert!(!matches_hash(hash, b"b") && !matches_hash(hash, b""), "{hash}");
        }
        for broken in ["", "$2a$", "$2a$99$x", "$2a$06$m0Crh", "$apr1$x", "plain", "{SHA}"] {
            assert!(!matches_hash(broken, b"plain"), "{broken}");
        }
    }

    #[tokio::test]
    async fn cached_password_is_not_valid_for_other_users() {
        let passwords = PasswordVerifier::default();
        let hash = |hash: &str| hash.to_owned();
        let users = BTreeMap::from([
            (hash("a"), hash("$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/")),
            (hash("b"), hash("$apr1$d9hr9HBB$4HxwgUir3HP4EsggP/QNo0")),
        ]);
        for _ in 0..2 {
            assert!(passwords.verify("shop", &users, "a", b"test").await);
            assert!(!passwords.verify("shop", &users, "b", b"test").await);
            assert!(!passwords.verify("shop", &users, "nobody", b"test").await);
        }
        assert_eq!(passwords.verified.lock().unwrap().len(), 1);
    }

    #[tokio::test]
    async fn the_logins_of_one_tenant_do_not_delay_those_of_another() {
        let passwords = PasswordVerifier::default();
        let users =
            BTreeMap::from([("a".to_owned(), "{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=".to_owned())]);
        let _slow_hash = passwords.queue_of("shop").acquire_owned().await;
        let queued = (0..20).map(|_| Box::pin(passwords.verify("shop", &users, "a", b"wrong")));
        tokio::select! {
            biased;
            _ = futures_util::future::select_all(queued) => panic!("a tenant computed two hashes at once"),
            is_valid = passwords.verify("blog", &users, "a", b"test") => assert!(is_valid),
        }
    }
}
