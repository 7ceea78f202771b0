//! A safe wrapper for AWS-LC's `EVP_PKEY` signature interface.
//!
//! `aws-lc-rs` only offers RSA keys of 2048 to 8192 bits and no P-224. Go accepts RSA keys from
//! 1024 bits and P-224 CAs, and a server cannot find out at startup which keys its clients have, so
//! this module calls the C library directly.

#![expect(unsafe_code, reason = "calls AWS-LC's C interface")]

use super::{Hash, Scheme};
use aws_lc_sys as ffi;
use std::ptr::{NonNull, null, null_mut};

/// An immutable public or private key.
#[derive(Debug)]
pub(super) struct Key(NonNull<ffi::EVP_PKEY>);

// SAFETY: the key is not modified after parsing, and AWS-LC documents signing and verifying as
// thread-safe.
unsafe impl Send for Key {}
// SAFETY: the key is not modified after parsing, and AWS-LC documents signing and verifying as
// thread-safe.
unsafe impl Sync for Key {}

impl Key {
    /// Imports a DER `SubjectPublicKeyInfo`.
    pub fn public(spki: &[u8]) -> Option<Key> {
        Key::import(spki, ffi::EVP_parse_public_key)
    }

    /// Imports a DER PKCS #8 `PrivateKeyInfo`.
    pub fn private(pkcs8: &[u8]) -> Option<Key> {
        Key::import(pkcs8, ffi::EVP_parse_private_key)
    }

    fn import(
        der: &[u8],
        parse: unsafe extern "C" fn(*mut ffi::CBS) -> *mut ffi::EVP_PKEY,
    ) -> Option<Key> {
        aws_lc_rs::init();

        let mut input = ffi::CBS { data: der.as_ptr(), len: der.len() };
        // SAFETY: `input` describes a live slice. The parser copies what it needs and returns an
        // owned key or null.
        let key = NonNull::new(unsafe { parse(&raw mut input) });
        checked(key.is_some())?;
        key.map(Key)
    }

    /// Returns whether `signature` is valid. The caller has checked that `scheme` fits the type of
    /// the key.
    pub fn verify(&self, scheme: Scheme, message: &[u8], signature: &[u8]) -> bool {
        let Some(context) = Context::new(self, scheme, ffi::EVP_DigestVerifyInit) else {
            return false;
        };

        // SAFETY: the context is initialized for verification, and both slices outlive the call.
        let status = unsafe {
            ffi::EVP_DigestVerify(
                context.0.as_ptr(),
                signature.as_ptr(),
                signature.len(),
                message.as_ptr(),
                message.len(),
            )
        };
        checked(status == 1).is_some()
    }

    /// Signs `message`. Returns `None` if the key is too small for the scheme.
    pub fn sign(&self, scheme: Scheme, message: &[u8]) -> Option<Vec<u8>> {
        let context = Context::new(self, scheme, ffi::EVP_DigestSignInit)?;

        // SAFETY: the key is valid.
        let mut length = usize::try_from(unsafe { ffi::EVP_PKEY_size(self.0.as_ptr()) }).ok()?;
        let mut signature = vec![0; length];

        // SAFETY: the context is initialized for signing, and `length` is the capacity of the
        // output buffer.
        let status = unsafe {
            ffi::EVP_DigestSign(
                context.0.as_ptr(),
                signature.as_mut_ptr(),
                &raw mut length,
                message.as_ptr(),
                message.len(),
            )
        };
        checked(status == 1)?;

        signature.truncate(length);
        Some(signature)
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        // SAFETY: this value owns one reference to the key.
        unsafe { ffi::EVP_PKEY_free(self.0.as_ptr()) }
    }
}

/// The state of one signing or verifying operation. It holds its own reference to the key.
struct Context(NonNull<ffi::EVP_MD_CTX>);

/// `EVP_DigestSignInit` or `EVP_DigestVerifyInit`.
type Init = unsafe extern "C" fn(
    *mut ffi::EVP_MD_CTX,
    *mut *mut ffi::EVP_PKEY_CTX,
    *const ffi::EVP_MD,
    *mut ffi::ENGINE,
    *mut ffi::EVP_PKEY,
) -> std::ffi::c_int;

impl Context {
    fn new(key: &Key, scheme: Scheme, init: Init) -> Option<Context> {
        // Special salt length for `EVP_PKEY_CTX_set_rsa_pss_saltlen`: the salt is as long as the
        // hash.
        const SALT_LIKE_HASH: i32 = -1;
        const SALT_DETECTED: i32 = -2;

        let (hash, salt) = match scheme {
            Scheme::RsaPkcs1(hash) | Scheme::Ecdsa(hash) => (Some(hash), None),
            Scheme::RsaPss(hash) => (Some(hash), Some(SALT_LIKE_HASH)),
            Scheme::RsaPssAnySalt(hash) => (Some(hash), Some(SALT_DETECTED)),
            Scheme::Ed25519 => (None, None),
        };

        // SAFETY: the digest getters return static objects. `init` receives a new context and a
        // valid key, and on success sets `operation` to an object that the context owns.
        unsafe {
            let digest = match hash {
                Some(Hash::Sha256) => ffi::EVP_sha256(),
                Some(Hash::Sha384) => ffi::EVP_sha384(),
                Some(Hash::Sha512) => ffi::EVP_sha512(),
                None => null(),
            };

            let context = Context(NonNull::new(ffi::EVP_MD_CTX_new())?);
            let mut operation = null_mut();
            let status =
                init(context.0.as_ptr(), &raw mut operation, digest, null_mut(), key.0.as_ptr());
            checked(status == 1)?;

            if let Some(salt) = salt {
                let status =
                    ffi::EVP_PKEY_CTX_set_rsa_padding(operation, ffi::RSA_PKCS1_PSS_PADDING);
                checked(status == 1)?;
                let status = ffi::EVP_PKEY_CTX_set_rsa_pss_saltlen(operation, salt);
                checked(status == 1)?;
            }
            Some(context)
        }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: this value owns the context.
        unsafe { ffi::EVP_MD_CTX_free(self.0.as_ptr()) }
    }
}

/// Turns a call's outcome into an `Option`, and empties the thread's error queue after a failure.
fn checked(succeeded: bool) -> Option<()> {
    if !succeeded {
        // SAFETY: this function has no preconditions.
        unsafe { ffi::ERR_clear_error() };
    }
    succeeded.then_some(())
}
