//! The flags of `cluster update` that configure the mail server for alerts.

use std::path::Path;

use cluster_client::Error;
use cluster_pb::control::v1::UpdateMailSettingsRequest;

use crate::flags::read_pem;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Alerts")]
pub struct MailSettingsArgs {
    /// Mail server: smtp+tls://HOST[:587] for STARTTLS, or smtps://HOST[:465]; off: none
    #[arg(long, value_name = "URL|off")]
    mail_server: Option<String>,

    /// Sender of the mails
    #[arg(long, value_name = "ADDRESS")]
    mail_from: Option<String>,

    /// Secret with one line USER:PASSWORD for that server; '': none
    #[arg(long, value_name = "SECRET")]
    mail_login: Option<String>,

    /// PEM file with the private CA of that server's certificate; '': none
    #[arg(long, value_name = "FILE")]
    mail_ca: Option<String>,
}

impl MailSettingsArgs {
    /// Builds the update request, or returns `None` if no flag is set.
    pub fn to_request(&self) -> Result<Option<UpdateMailSettingsRequest>, Error> {
        let empty_if_off = |text: &String| if text == "off" { String::new() } else { text.clone() };
        let read_ca = |path: &String| match path.as_str() {
            "" => Ok(String::new()),
            path => read_pem("--mail-ca", Path::new(path), "CERTIFICATE"),
        };
        let request = UpdateMailSettingsRequest {
            server: self.mail_server.as_ref().map(empty_if_off),
            from: self.mail_from.clone(),
            login: self.mail_login.clone(),
            ca_pem: self.mail_ca.as_ref().map(read_ca).transpose()?,
        };
        Ok((request != UpdateMailSettingsRequest::default()).then_some(request))
    }
}
