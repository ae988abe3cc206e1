//! Encrypts packets, and proves that they come from a node with the same secret.
//!
//! A datagram consists of `MAGIC`, the mode (`PLAIN` or `ENCRYPTED`), the packet's format, and then either
//! its plain content, or a nonce and the encrypted content with its authentication tag.

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use hkdf::Hkdf;
use rand::TryRng;
use rand::rngs::SysRng;
use sha2::Sha256;

use super::Error;
use super::traffic::Refused;

/// Distinguishes our packets from those of other programs.
const MAGIC: u8 = 0xdc;
const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;
const NONCE_BYTES: usize = 24;

/// The bytes that sealing adds: magic, mode, nonce and tag.
pub(super) const SEAL_BYTES: usize = 2 + NONCE_BYTES + 16;

/// A secret that the nodes of a cluster share.
#[derive(Clone, derive_more::Debug)]
#[debug("Secret")]
pub struct Secret([u8; 32]);

impl Secret {
    /// Derives a key from at least 16 unguessable bytes, such as the output of `openssl rand -base64 32`.
    /// Leading and trailing whitespace is ignored, so a file may end with a newline.
    pub fn new(secret: impl AsRef<[u8]>) -> Result<Self, Error> {
        let secret = secret.as_ref().trim_ascii();
        if secret.len() < 16 {
            return Err(Error::Secret { length: secret.len() });
        }
        Ok(Self(derive_key(secret, b"disruptor-cluster gossip")))
    }

    /// Derives a key for another purpose than gossip.
    pub(crate) fn derive(&self, purpose: &[u8]) -> [u8; 32] {
        derive_key(&self.0, purpose)
    }
}

fn derive_key(secret: &[u8], purpose: &[u8]) -> [u8; 32] {
    let mut key = [0; 32];
    Hkdf::<Sha256>::new(None, secret).expand(purpose, &mut key).expect("32 bytes are a valid length");
    key
}

/// A node's keys. The first one encrypts. Without keys, packets are sent in plain text.
pub(super) struct Seal {
    ciphers: Vec<XChaCha20Poly1305>,
}

impl Seal {
    pub(super) fn new(secrets: &[Secret]) -> Self {
        Self { ciphers: secrets.iter().map(|secret| XChaCha20Poly1305::new(&Key::from(secret.0))).collect() }
    }

    pub(super) fn encrypts(&self) -> bool {
        !self.ciphers.is_empty()
    }

    /// Encrypts a packet with the first secret, if there is one, and returns the datagram to send. The
    /// packet's first byte, the format, stays unencrypted. Returns `None` if the OS can't provide random
    /// numbers.
    pub(super) fn wrap(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let (format, content) = packet.split_first()?;
        let Some(cipher) = self.ciphers.first() else {
            return Some([&[MAGIC, PLAIN, *format], content].concat());
        };
        let mut nonce = [0; NONCE_BYTES];
        SysRng.try_fill_bytes(&mut nonce).ok()?;
        let head = [MAGIC, ENCRYPTED, *format];
        // As associated data (`aad`), the head is authenticated, though it isn't encrypted.
        let payload = Payload { msg: content, aad: &head };
        let sealed = cipher.encrypt(&XNonce::from(nonce), payload).ok()?;
        Some([&head, &nonce[..], &sealed].concat())
    }

    /// Decrypts a datagram, and returns the packet in it. Fails if none of the secrets fits. An unencrypted
    /// datagram is accepted only if this node has no secret.
    pub(super) fn open(&self, datagram: &[u8]) -> Result<Vec<u8>, Refused> {
        let (&head, rest) = datagram.split_first_chunk::<3>().ok_or(Refused::Unreadable)?;
        let [MAGIC, mode, format] = head else { return Err(Refused::Unreadable) };
        let content = match mode {
            PLAIN if self.ciphers.is_empty() => rest.to_vec(),
            ENCRYPTED => {
                let (&nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>().ok_or(Refused::Unreadable)?;
                let decrypt = |cipher: &XChaCha20Poly1305| {
                    cipher.decrypt(&XNonce::from(nonce), Payload { msg: sealed, aad: &head }).ok()
                };
                // While the secret is being rotated, the sender may encrypt with any of them.
                self.ciphers.iter().find_map(decrypt).ok_or(Refused::Unreadable)?
            }
            _ => return Err(Refused::Unreadable),
        };
        // The packet's first byte is its format, which travels unencrypted in `head`. Put it back in front.
        Ok([&[format], &content[..]].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Secret {
        Secret::new(text).expect("it is long enough")
    }

    #[test]
    fn packets_open_only_whole_and_under_a_known_secret() {
        let old = Seal::new(&[secret("the old secret of all")]);
        let both = Seal::new(&[secret("the new secret of all"), secret("the old secret of all")]);
        let new = Seal::new(&[secret("the new secret of all")]);
        let datagram = both.wrap(b"\x01hello").unwrap();
        assert_eq!(datagram.len(), 6 + SEAL_BYTES);
        assert_eq!(new.open(&datagram).unwrap(), b"\x01hello");
        assert_eq!(old.open(&datagram), Err(Refused::Unreadable));
        assert_eq!(both.open(&old.wrap(b"\x01hello").unwrap()).unwrap(), b"\x01hello");
        for place in 0..datagram.len() {
            let mut changed = datagram.clone();
            changed[place] ^= 1;
            assert_eq!(new.open(&changed), Err(Refused::Unreadable), "byte {place}");
            assert_eq!(new.open(&datagram[..place]), Err(Refused::Unreadable), "{place} bytes");
        }
    }

    #[test]
    fn a_node_with_a_secret_refuses_plain_packets() {
        let plain = Seal::new(&[]);
        let datagram = plain.wrap(b"\x01hello").unwrap();
        assert_eq!(plain.open(&datagram).unwrap(), b"\x01hello");
        let encrypted = Seal::new(&[secret("the old secret of all")]);
        assert_eq!(encrypted.open(&datagram), Err(Refused::Unreadable));
        assert_eq!(plain.open(&encrypted.wrap(b"\x01hello").unwrap()), Err(Refused::Unreadable));
    }

    #[test]
    fn white_space_around_a_secret_does_not_count_and_short_ones_are_refused() {
        assert_eq!(secret("sixteen letters!\n").0, secret("  sixteen letters!").0);
        assert_eq!(format!("{:?}", secret("sixteen letters!")), "Secret");
        let error = Secret::new("fifteen letters \n").unwrap_err();
        assert!(error.to_string().starts_with("a secret of 15 bytes is too short"), "{error}");
    }
}
