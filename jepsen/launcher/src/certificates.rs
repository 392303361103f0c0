//! A certificate authority for clusters with TLS.

use rcgen::{BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, Error, IsCa, KeyPair};

pub type Authority = CertifiedIssuer<'static, KeyPair>;

/// Creates a self-signed authority with the common name `name`.
pub fn new_authority(
    name: &str,
    key: KeyPair,
    change: impl FnOnce(&mut CertificateParams),
) -> Result<Authority, Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    CertifiedIssuer::self_signed(params, key)
}

/// Issues a certificate with the common name `name`, for a new key on the authority's curve.
pub fn issue(
    authority: &Authority,
    name: &str,
    hosts: Vec<String>,
    change: impl FnOnce(&mut CertificateParams),
) -> Result<(Certificate, KeyPair), Error> {
    let key = KeyPair::generate_for(authority.key().algorithm())?;
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    change(&mut params);
    Ok((params.signed_by(&key, authority)?, key))
}
