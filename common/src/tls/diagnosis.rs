//! Translates rustls errors into actionable messages. rustls names the violated protocol rule, but
//! an operator needs to know which file, host name or setting is wrong.

#![allow(clippy::wildcard_enum_match_arm, reason = "rustls errors are non-exhaustive, and most need no translation")]

use rustls::{AlertDescription, CertificateError, Error as Tls, InvalidMessage};
use std::error::Error;
use std::io;

/// A TLS error with an actionable message.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct TlsDiagnosis {
    message: String,
    pub remedy: TlsRemedy,
}

/// A change on the client side that could fix a TLS error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsRemedy {
    /// Connect without TLS.
    UsePlainHttp,
    /// Trust the CA that issued the server's certificate.
    TrustOtherCa,
    /// No hint is needed beyond the message, or only the peer can fix the problem.
    None,
}

/// Returns a [`TlsDiagnosis`] if the error's source chain contains a recognized TLS error.
/// Otherwise returns the error unchanged.
pub fn explain_tls_error(error: Box<dyn Error + Send + Sync>) -> Box<dyn Error + Send + Sync> {
    let mut next: Option<&(dyn Error + 'static)> = Some(error.as_ref());
    while let Some(cause) = next {
        if let Some(tls_error) = as_rustls_error(cause)
            && let Some(message) = describe_error(tls_error)
        {
            return Box::new(TlsDiagnosis { message, remedy: remedy_for(tls_error) });
        }
        next = cause.source();
    }

    error
}

/// Downcasts to a rustls error. Also looks inside nested `io::Error`s, whose `source()` skips the
/// wrapped error.
fn as_rustls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Tls> {
    match error.downcast_ref::<io::Error>() {
        Some(wrapper) => as_rustls_error(wrapper.get_ref()?),
        None => error.downcast_ref(),
    }
}

fn remedy_for(error: &Tls) -> TlsRemedy {
    match error {
        Tls::InvalidMessage(InvalidMessage::InvalidContentType) => TlsRemedy::UsePlainHttp,
        Tls::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            TlsRemedy::TrustOtherCa
        }
        _ => TlsRemedy::None,
    }
}

/// Returns an actionable message, or `None` if the error's own text is sufficient.
pub(crate) fn describe_error(error: &Tls) -> Option<String> {
    let message = match error {
        Tls::InvalidCertificate(certificate) => return describe_certificate_error(certificate),
        Tls::NoCertificatesPresented => {
            "the peer presented no certificate, but this port requires one: configure [tls] on the peer \
             with a certificate from the cluster's CA"
        }
        Tls::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the peer does not use TLS on this port: enable TLS there, or use an http:// address"
        }
        Tls::PeerIncompatible(_) => "the peer supports no secure TLS version: 1.2 or newer is required",
        Tls::AlertReceived(alert) => return describe_alert(*alert),
        _ => return None,
    };
    Some(message.to_owned())
}

fn describe_certificate_error(error: &CertificateError) -> Option<String> {
    let message = match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the certificate is not signed by a trusted CA: check ca_file, and that cert_file includes the \
             intermediate certificates"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "the certificate has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the certificate is not valid yet: check the clocks of both machines"
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names = presented.join(", ");
            return Some(format!("the certificate is not valid for {}, only for {names}", expected.to_str()));
        }
        // rustls has no variant for this webpki error.
        CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
            "the certificate is a CA certificate: reissue it with basicConstraints = CA:FALSE"
        }
        CertificateError::NotValidForName => "the certificate is not valid for the requested host name",
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "the certificate is not valid for this purpose: its extendedKeyUsage must include both \
             serverAuth and clientAuth, or be absent"
        }
        _ => return None,
    };
    Some(message.to_owned())
}

fn describe_alert(alert: AlertDescription) -> Option<String> {
    let message = match alert {
        AlertDescription::CertificateRequired => {
            "the peer requires a client certificate: either this is an internal port, or [tls] is not \
             configured in this process"
        }
        AlertDescription::UnknownCA => "the peer does not trust the CA of this process's certificate",
        AlertDescription::CertificateExpired => "the peer reports that this process's certificate has expired",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => {
            "the peer rejected this process's certificate: see the peer's log for the reason"
        }
        AlertDescription::ProtocolVersion => "the peer supports no secure TLS version: 1.2 or newer is required",
        _ => return None,
    };
    Some(message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_error_wrapped_in_an_io_error_is_explained() {
        let tls = Tls::InvalidCertificate(CertificateError::Expired);
        let wrapped = io::Error::other(tls.clone());
        let wrapped_twice = io::Error::other(io::Error::other(tls.clone()));
        for error in [Box::<dyn Error + Send + Sync>::from(tls), wrapped.into(), wrapped_twice.into()] {
            assert_eq!(explain_tls_error(error).to_string(), "the certificate has expired");
        }
        assert_eq!(explain_tls_error(io::Error::other("not a TLS error").into()).to_string(), "not a TLS error");
    }
}
