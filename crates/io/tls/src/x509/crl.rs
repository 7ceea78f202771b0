//! Certificate revocation lists (RFC 5280, section 5).

use super::der::{self, GENERALIZED_TIME, INTEGER, Reader, SEQUENCE, UTC_TIME};
use crate::pem;
use std::collections::BTreeSet;

/// The serial numbers of revoked certificates. As in Go etcd, the list's issuer, signature and
/// dates are not checked.
#[derive(Debug, Default)]
pub(crate) struct Revoked(BTreeSet<Vec<u8>>);

impl Revoked {
    /// Parses one DER list, or any number of PEM `X509 CRL` blocks. Go etcd only reads DER.
    ///
    /// # Errors
    /// A list is malformed.
    pub fn parse(bytes: &[u8]) -> Result<Revoked, String> {
        let blocks: Vec<_> = pem::blocks(bytes).filter(|block| block.label == "X509 CRL").collect();

        // The PEM reader skips damaged blocks, which here would reinstate the certificates that
        // they revoke.
        if !pem::skipped_lines(bytes, "X509 CRL").is_empty() {
            return Err("malformed PEM: an X509 CRL block is incomplete or damaged".into());
        }

        // Input without PEM blocks is a single DER list.
        let der_list = blocks.is_empty().then_some(bytes);
        let mut revoked = Revoked::default();
        for list in blocks.iter().map(|block| &*block.der).chain(der_list) {
            revoked.add(list).ok_or("x509: malformed crl")?;
        }
        Ok(revoked)
    }

    fn add(&mut self, list: &[u8]) -> Option<()> {
        let mut outer = Reader(list).sequence()?;
        let mut fields = outer.sequence()?;
        let _algorithm = outer.sequence()?;
        let _signature = outer.bits()?;

        let _version = fields.optional(INTEGER)?;
        let _algorithm = fields.sequence()?;
        let _issuer = fields.sequence()?;
        let _this_update = fields.time()?;
        if fields.peek(UTC_TIME) || fields.peek(GENERALIZED_TIME) {
            let _next_update = fields.time()?;
        }

        let entries = fields.optional(SEQUENCE)?.unwrap_or_default();
        let serials = entries.repeat(|entries| entries.sequence()?.integer(INTEGER))?;
        self.0.extend(serials.into_iter().map(absolute));
        Some(())
    }

    /// Returns the number of revoked certificates.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Checks that none of the certificates with `serials` is revoked.
    ///
    /// # Errors
    /// Returns Go etcd's message for the first one that is.
    pub fn check(&self, serials: &[Vec<u8>]) -> Result<(), String> {
        let Some(revoked) = serials.iter().find(|serial| self.0.contains(*serial)) else {
            return Ok(());
        };

        let hex: String = revoked.iter().map(|byte| format!("{byte:02x}")).collect();
        Err(format!("transport: certificate serial {hex} revoked"))
    }
}

/// Returns the absolute value of an integer without leading zeros, which is how Go etcd compares
/// serial numbers.
fn absolute(integer: &[u8]) -> Vec<u8> {
    let mut bytes = integer.to_vec();
    if der::is_negative(integer) {
        // Negate the two's complement number: invert every bit and add one.
        let mut carry = true;
        for byte in bytes.iter_mut().rev() {
            (*byte, carry) = (!*byte).overflowing_add(carry.into());
        }
    }
    der::magnitude(&bytes).to_vec()
}
