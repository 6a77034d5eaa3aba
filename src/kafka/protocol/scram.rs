//! SCRAM, a login that neither sends nor stores the password (RFC 5802 and RFC 7677).
//!
//! Like Kafka, this takes names and passwords as they are, without Unicode normalization, and has
//! no channel binding.

use crate::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac, pbkdf2};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;
use std::ops::RangeInclusive;

/// The counts of iterations that Kafka allows.
pub(crate) const ITERATIONS: RangeInclusive<u32> = 4096..=16_384;
pub(crate) const DEFAULT_ITERATIONS: NonZeroU32 = NonZeroU32::new(*ITERATIONS.start()).unwrap();

/// The hash function of a SCRAM mechanism. The numbers are those of Kafka's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hash {
    Sha256 = 1,
    Sha512 = 2,
}

impl Hash {
    pub(crate) const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    pub(crate) fn mechanism(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    fn algorithms(self) -> (hmac::Algorithm, pbkdf2::Algorithm) {
        match self {
            Self::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            Self::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        }
    }

    pub(crate) fn hmac(self, key: &[u8], data: &[u8]) -> Vec<u8> {
        let key = hmac::Key::new(self.algorithms().0, key);
        hmac::sign(&key, data).as_ref().to_vec()
    }

    fn digest(self, data: &[u8]) -> Vec<u8> {
        let algorithm = self.algorithms().0.digest_algorithm();
        digest::digest(algorithm, data).as_ref().to_vec()
    }

    fn salt_password(self, password: &[u8], salt: &[u8], iterations: NonZeroU32) -> Vec<u8> {
        let (hmac, pbkdf2) = self.algorithms();
        let mut salted = vec![0; hmac.digest_algorithm().output_len()];
        pbkdf2::derive(pbkdf2, iterations, salt, password, &mut salted);
        salted
    }
}

/// What a server keeps in place of a password.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Credential {
    pub(crate) salt: Vec<u8>,
    pub(crate) iterations: NonZeroU32,
    stored_key: Vec<u8>,
    server_key: Vec<u8>,
}

impl Credential {
    pub(crate) fn from_password(hash: Hash, password: &str, salt: Vec<u8>) -> Self {
        let salted = hash.salt_password(password.as_bytes(), &salt, DEFAULT_ITERATIONS);
        Self::from_salted_password(hash, &salted, salt, DEFAULT_ITERATIONS)
    }

    pub(crate) fn from_salted_password(
        hash: Hash,
        salted: &[u8],
        salt: Vec<u8>,
        iterations: NonZeroU32,
    ) -> Self {
        Self {
            salt,
            iterations,
            stored_key: hash.digest(&hash.hmac(salted, b"Client Key")),
            server_key: hash.hmac(salted, b"Server Key"),
        }
    }

    /// A credential that no password matches.
    pub(crate) fn unusable(salt: Vec<u8>) -> Self {
        Self {
            salt,
            iterations: DEFAULT_ITERATIONS,
            stored_key: Vec::new(),
            server_key: Vec::new(),
        }
    }

    /// Whether this was derived from `password`.
    pub(crate) fn matches(&self, hash: Hash, password: &[u8]) -> bool {
        let salted = hash.salt_password(password, &self.salt, self.iterations);
        self.has_client_key(hash, &hash.hmac(&salted, b"Client Key"))
    }

    fn has_client_key(&self, hash: Hash, client_key: &[u8]) -> bool {
        // `verify` compares in constant time.
        let key = hmac::Key::new(hash.algorithms().0, &self.salt);
        let expected = hmac::sign(&key, &self.stored_key);
        hmac::verify(&key, &hash.digest(client_key), expected.as_ref()).is_ok()
    }
}

/// Bytes that nobody can guess, from the operating system.
pub(crate) fn secret_bytes<const LEN: usize>() -> Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| error!(Io, "the operating system has no random numbers"))?;
    Ok(bytes)
}

/// The first message of a client.
pub(crate) struct ClientFirst<'a> {
    pub(crate) user: String,
    /// The start of the message, which the client repeats in its final one.
    header: &'a str,
    /// The rest of the message.
    bare: &'a str,
    nonce: &'a str,
}

impl<'a> ClientFirst<'a> {
    /// `None` if the message is malformed, needs channel binding, or wants to act as another user.
    pub(crate) fn parse(message: &'a [u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok()?;
        let (binding, rest) = message.split_once(',')?;
        let (acts_as, bare) = rest.split_once(',')?;
        let mut attributes = bare.split(',');
        let name = attributes.next()?.strip_prefix("n=")?;
        let nonce = attributes.next()?.strip_prefix("r=")?;
        let is_own_name = acts_as.is_empty() || acts_as.strip_prefix("a=") == Some(name);
        (["n", "y"].contains(&binding) && is_own_name && !nonce.is_empty()).then(|| Self {
            user: name.replace("=2C", ",").replace("=3D", "="),
            header: &message[..message.len() - bare.len()],
            bare,
            nonce,
        })
    }

    /// The server's state, and its first message.
    pub(crate) fn challenge(
        self,
        hash: Hash,
        credential: Credential,
        server_nonce: &str,
    ) -> (Challenge, String) {
        let nonce = format!("{}{server_nonce}", self.nonce);
        let salt = BASE64.encode(&credential.salt);
        let message = format!("r={nonce},s={salt},i={}", credential.iterations);
        let challenge = Challenge {
            user: self.user,
            hash,
            credential,
            binding: BASE64.encode(self.header),
            nonce,
            transcript: format!("{},{message}", self.bare),
        };
        (challenge, message)
    }
}

/// The state of a server that waits for the final message of a client.
pub(crate) struct Challenge {
    pub(crate) user: String,
    hash: Hash,
    credential: Credential,
    binding: String,
    nonce: String,
    /// The two first messages, which both signatures cover.
    transcript: String,
}

impl Challenge {
    /// The server's final message, if the client has proved that it knows the password.
    pub(crate) fn verify(&self, message: &[u8]) -> Option<String> {
        let (signed, proof) = str::from_utf8(message).ok()?.rsplit_once(",p=")?;
        let mut attributes = signed.split(',');
        let binding = attributes.next()?.strip_prefix("c=")?;
        let nonce = attributes.next()?.strip_prefix("r=")?;
        // librdkafka before 2.6.1 puts its own nonce in front a second time.
        if binding != self.binding || !nonce.ends_with(&self.nonce) {
            return None;
        }
        let (hash, credential) = (self.hash, &self.credential);
        let transcript = format!("{},{signed}", self.transcript);
        let signature = hash.hmac(&credential.stored_key, transcript.as_bytes());
        let proof = BASE64.decode(proof).ok()?;
        let client_key: Vec<u8> = proof.iter().zip(&signature).map(|(a, b)| a ^ b).collect();
        if proof.len() != signature.len() || !credential.has_client_key(hash, &client_key) {
            return None;
        }
        let signature = hash.hmac(&credential.server_key, transcript.as_bytes());
        Some(format!("v={}", BASE64.encode(signature)))
    }
}

/// The state of a client that logs in.
pub(crate) struct ClientLogin {
    hash: Hash,
    nonce: String,
    /// The first message without its header.
    bare: String,
}

impl ClientLogin {
    /// The header that says that there is no channel binding.
    const HEADER: &str = "n,,";

    pub(crate) fn new(hash: Hash, user: &str, nonce: String) -> Self {
        let name = user.replace('=', "=3D").replace(',', "=2C");
        let bare = format!("n={name},r={nonce}");
        Self { hash, nonce, bare }
    }

    pub(crate) fn first_message(&self) -> String {
        format!("{}{}", Self::HEADER, self.bare)
    }

    /// The client's final message, and the one with which the server has to respond. `None` if the
    /// server's challenge is malformed, or would make the password easy to guess.
    pub(crate) fn respond(&self, password: &str, challenge: &[u8]) -> Option<(String, String)> {
        let (hash, challenge) = (self.hash, str::from_utf8(challenge).ok()?);
        let mut attributes = challenge.split(',');
        let nonce = attributes.next()?.strip_prefix("r=")?;
        let salt = BASE64.decode(attributes.next()?.strip_prefix("s=")?).ok()?;
        let iterations: NonZeroU32 = attributes.next()?.strip_prefix("i=")?.parse().ok()?;
        if !nonce.starts_with(&self.nonce) || !ITERATIONS.contains(&iterations.get()) {
            return None;
        }
        let salted = hash.salt_password(password.as_bytes(), &salt, iterations);
        let credential = Credential::from_salted_password(hash, &salted, salt, iterations);
        let signed = format!("c={},r={nonce}", BASE64.encode(Self::HEADER));
        let transcript = format!("{},{challenge},{signed}", self.bare);
        let signature = hash.hmac(&credential.stored_key, transcript.as_bytes());
        let client_key = hash.hmac(&salted, b"Client Key");
        let proof: Vec<u8> = client_key
            .iter()
            .zip(signature)
            .map(|(a, b)| a ^ b)
            .collect();
        let expected = hash.hmac(&credential.server_key, transcript.as_bytes());
        Some((
            format!("{signed},p={}", BASE64.encode(proof)),
            format!("v={}", BASE64.encode(expected)),
        ))
    }
}

/// A new nonce.
pub(crate) fn nonce() -> Result<String> {
    Ok(format!("{:032x}", u128::from_le_bytes(secret_bytes()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The exchange in section 3 of RFC 7677.
    #[test]
    fn the_example_of_the_standard_logs_in_and_no_changed_byte_does() {
        let salt = BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let credential = Credential::from_password(Hash::Sha256, "pencil", salt.clone());
        assert!(credential.matches(Hash::Sha256, b"pencil"));
        assert!(!credential.matches(Hash::Sha256, b"pencils"));
        let begin = |credential| {
            let first = ClientFirst::parse(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
            first.challenge(Hash::Sha256, credential, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0")
        };
        let (challenge, _) = begin(credential);
        let last = b"c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
            p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        assert_eq!(
            challenge.verify(last).unwrap(),
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
        for at in 0..last.len() {
            let mut changed = *last;
            changed[at] ^= 1;
            assert_eq!(challenge.verify(&changed), None, "byte {at}");
            assert_eq!(challenge.verify(&last[..at]), None, "{at} bytes");
        }
        assert_eq!(begin(Credential::unusable(salt)).0.verify(last), None);
    }

    #[test]
    fn a_client_sends_the_example_of_the_standard_and_refuses_a_weak_challenge() {
        let login = ClientLogin::new(Hash::Sha256, "user", "rOprNGfwEbeRWgbNEkqO".into());
        assert_eq!(login.first_message(), "n,,n=user,r=rOprNGfwEbeRWgbNEkqO");
        let challenge = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
            s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let (last, expected) = login.respond("pencil", challenge.as_bytes()).unwrap();
        assert!(last.ends_with(",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert_eq!(expected, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        for (good, bad) in [
            ("i=4096", "i=1"),
            ("i=4096", "i=4000000000"),
            ("r=rO", "r=xx"),
        ] {
            assert_eq!(
                login.respond("pencil", challenge.replace(good, bad).as_bytes()),
                None
            );
        }
    }

    #[test]
    fn a_first_message_names_one_user() {
        let user = |text: &str| ClientFirst::parse(text.as_bytes()).map(|first| first.user);
        assert_eq!(user("n,,n=a=2Cb=3D2C,r=1").unwrap(), "a,b=2C");
        assert_eq!(user("n,a=bob,n=bob,r=1,more=1").unwrap(), "bob");
        assert_eq!(user("n,a=admin,n=bob,r=1"), None);
        assert_eq!(user("p=tls-unique,,n=bob,r=1"), None);
    }
}
