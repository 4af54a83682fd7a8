//! Reads the validity period and the ACME certificate identifier from a leaf certificate.

use membership::time::Wall;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use yasna::Tag;
use yasna::tags::TAG_UTCTIME;

/// DER encoding of `id-ce-authorityKeyIdentifier` (RFC 5280, section 4.2.1.1).
const AUTHORITY_KEY: [u8; 5] = [6, 3, 0x55, 0x1d, 0x23];

/// Returns the validity period of a chain's first certificate.
pub fn chain_validity(chain: &str) -> Result<(Wall, Wall), String> {
    let leaf =
        CertificateDer::from_pem_slice(chain.as_bytes()).map_err(|error| error.to_string())?;
    validity(&leaf).ok_or_else(|| "it has no readable validity period".to_owned())
}

/// RFC 5280, section 4.1: after an optional version come serial number, algorithm, issuer and validity.
fn fields(certificate: &[u8]) -> Option<Vec<Vec<u8>>> {
    const VERSION: u8 = 0xa0;
    let signed = parts(certificate)?.into_iter().next()?;
    let mut fields = parts(&signed)?;
    fields.retain(|field| field.first() != Some(&VERSION));
    Some(fields)
}

pub fn validity(certificate: &[u8]) -> Option<(Wall, Wall)> {
    let mut validity = parts(fields(certificate)?.get(3)?)?.into_iter();
    Some((time(&validity.next()?)?, time(&validity.next()?)?))
}

/// Identifies a certificate to its CA (RFC 9773, section 4.1). Both fields are the content of a DER element.
#[derive(Debug, PartialEq, Eq)]
pub struct CertificateId {
    pub authority_key: Vec<u8>,
    pub serial: Vec<u8>,
}

/// Returns the identifier of a chain's first certificate. `None` if the certificate has no authority key identifier.
pub fn certificate_id(chain: &str) -> Option<CertificateId> {
    const EXTENSIONS: u8 = 0xa3;
    let leaf = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let fields = fields(&leaf)?;
    let serial = content(fields.first()?)?;
    let extensions = fields.iter().find(|field| field.first() == Some(&EXTENSIONS))?;
    let extensions = yasna::parse_der(extensions, |reader| {
        reader.read_tagged(Tag::context(3), |reader| {
            reader.collect_sequence_of(|part| part.read_der())
        })
    });
    let of_key = |extension: Vec<u8>| {
        let parts = parts(&extension)?;
        (*parts.first()? == AUTHORITY_KEY).then(|| parts.last().cloned())?
    };
    let named = extensions.ok()?.into_iter().find_map(of_key)?;
    let named = yasna::parse_der(&named, |reader| reader.read_bytes()).ok()?;
    // The optional first field, `[0]` (`keyIdentifier`).
    let key = parts(&named)?.into_iter().find(|part| part.first() == Some(&0x80))?;
    Some(CertificateId { authority_key: content(&key)?.to_vec(), serial: serial.to_vec() })
}

/// Returns the content of a DER element shorter than 128 bytes.
fn content(part: &[u8]) -> Option<&[u8]> {
    let (header, content) = part.split_at_checked(2)?;
    (usize::from(*header.get(1)?) == content.len()).then_some(content)
}

fn parts(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|part| part.read_der())).ok()
}

fn time(der: &[u8]) -> Option<Wall> {
    let seconds = yasna::parse_der(der, |reader| {
        if reader.lookahead_tag()? == TAG_UTCTIME {
            return Ok(reader.read_utctime()?.datetime().unix_timestamp());
        }
        Ok(reader.read_generalized_time()?.datetime().unix_timestamp())
    });
    Some(Wall(u64::try_from(seconds.ok()?).ok()?.saturating_mul(1000)))
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use rcgen::{
        BasicConstraints, CertificateParams, IsCa, Issuer, KeyIdMethod, KeyPair, SerialNumber,
    };

    use super::*;

    #[test]
    fn validity_is_parsed_and_garbage_is_rejected() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["a.example".to_owned()]).unwrap();
        // The encoding changes from UTCTime to GeneralizedTime in 2050.
        params.not_before = rcgen::date_time_ymd(2026, 1, 31);
        params.not_after = rcgen::date_time_ymd(2051, 2, 1);
        let made = params.self_signed(&key).unwrap();
        let times = validity(made.der()).unwrap();
        assert_eq!(times, (Wall(1_769_817_600_000), Wall(2_558_822_400_000)));
        let der = made.der().to_vec();
        for end in 0..der.len() {
            assert_eq!(validity(&der[..end]), None);
        }
        assert!(chain_validity("nothing").is_err());
    }

    /// The example of RFC 9773, section 4.1.
    #[test]
    fn certificate_id_matches_the_rfc_example() {
        let key = [
            0x69, 0x88, 0x5b, 0x6b, 0x87, 0x46, 0x40, 0x41, 0xe1, 0xb3, 0x7b, 0x84, 0x7b, 0xa0,
            0xae, 0x2c, 0xde, 0x01, 0xc8, 0xd4,
        ];
        let mut signs = CertificateParams::default();
        signs.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        signs.key_identifier_method = KeyIdMethod::PreSpecified(key.to_vec());
        let issuer = Issuer::new(signs, KeyPair::generate().unwrap());
        let mut leaf = CertificateParams::new(["a.example".to_owned()]).unwrap();
        let serial = vec![0, 0x87, 0x65, 0x43, 0x21];
        leaf.serial_number = Some(SerialNumber::from_slice(&serial));
        leaf.use_authority_key_identifier_extension = true;
        let made = leaf.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
        let text = base64::engine::general_purpose::STANDARD.encode(made.der());
        let chain = format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        assert_eq!(
            certificate_id(&chain),
            Some(CertificateId { authority_key: key.to_vec(), serial })
        );
        assert_eq!(certificate_id("nothing"), None);
    }
}
