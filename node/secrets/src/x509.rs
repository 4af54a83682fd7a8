//! Reads the validity period and the ACME certificate identifier from a leaf certificate.

use membership::time::Wall;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode;
use x509_cert::ext::pkix::AuthorityKeyIdentifier;
use x509_cert::time::Time;

type Certificate = CertificateInner<Raw>;

/// Returns the validity period of a chain's first certificate.
pub fn chain_validity(chain: &str) -> Result<(Wall, Wall), String> {
    let leaf =
        CertificateDer::from_pem_slice(chain.as_bytes()).map_err(|error| error.to_string())?;
    validity(&leaf).ok_or_else(|| "it has no readable validity period".to_owned())
}

pub fn validity(certificate: &[u8]) -> Option<(Wall, Wall)> {
    let certificate = Certificate::from_der(certificate).ok()?;
    let validity = certificate.tbs_certificate().validity();
    let to_wall = |time: Time| Wall(time.to_unix_duration().as_secs().saturating_mul(1000));
    Some((to_wall(validity.not_before), to_wall(validity.not_after)))
}

/// Identifies a certificate to its CA (RFC 9773, section 4.1). Both fields are the content of a DER element.
#[derive(Debug, PartialEq, Eq)]
pub struct CertificateId {
    pub authority_key: Vec<u8>,
    pub serial: Vec<u8>,
}

/// Returns the identifier of a chain's first certificate. `None` if the certificate has no authority key identifier.
pub fn certificate_id(chain: &str) -> Option<CertificateId> {
    let leaf = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let certificate = Certificate::from_der(&leaf).ok()?;
    let fields = certificate.tbs_certificate();
    let (_, authority) = fields.get_extension::<AuthorityKeyIdentifier>().ok()??;
    Some(CertificateId {
        authority_key: authority.key_identifier?.as_bytes().to_vec(),
        serial: fields.serial_number().as_bytes().to_vec(),
    })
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
