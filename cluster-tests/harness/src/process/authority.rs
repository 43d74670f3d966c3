//! Certificates for servers and clients under test.

use super::security::{Security, security};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use std::path::{Path, PathBuf};

/// The names of this machine.
const HERE: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate authority and the files that it has signed, in one directory.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA, whose certificate is `ca.pem`.
    ///
    /// # Panics
    /// If the directory cannot be written to.
    pub fn new(directory: &Path) -> Self {
        let mut params = CertificateParams::new(Vec::default()).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params.self_signed(&key).expect("a certificate");
        std::fs::write(directory.join("ca.pem"), certificate.pem()).expect("a file");
        Self { directory: directory.to_owned(), issuer: Issuer::new(params, key) }
    }

    /// Writes a certificate for this machine with its key as `NAME.pem` and `NAME.key`. `name` is its common name, too.
    ///
    /// # Panics
    /// If the directory cannot be written to.
    pub fn sign(&self, name: &str) {
        self.sign_for(name, &HERE);
    }

    /// The same for a machine with these names.
    ///
    /// # Panics
    /// If the directory cannot be written to.
    pub fn sign_for(&self, name: &str, hosts: &[&str]) {
        self.sign_with(name, hosts, |_| {});
    }

    /// The same with parameters that `change` has changed.
    ///
    /// # Panics
    /// If the directory cannot be written to.
    pub fn sign_with(&self, name: &str, hosts: &[&str], change: impl FnOnce(&mut CertificateParams)) {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>();
        let mut params = CertificateParams::new(hosts).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        std::fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).expect("a file");
        std::fs::write(self.path(&format!("{name}.pem")), certificate.pem()).expect("a file");
    }

    /// The path of a file in the CA's directory.
    pub fn path(&self, file: &str) -> String {
        self.directory.join(file).to_string_lossy().into_owned()
    }

    /// TLS settings for clients that trust this CA and present the certificate `name`, if one is given.
    pub fn client(&self, name: Option<&str>) -> Security {
        security(&self.path("ca.pem"), name.map(|name| self.path(name)).as_deref())
    }

    /// The flags that make a Larder or Redis server present the certificate `name`.
    pub fn flags(&self, name: &str) -> Vec<String> {
        let files = [format!("{name}.pem"), format!("{name}.key"), "ca.pem".to_owned()];
        let names = ["--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file"];
        names.into_iter().zip(files).flat_map(|(flag, file)| [flag.to_owned(), self.path(&file)]).collect()
    }
}
