//! `route cert HOST --cert FILE --key FILE`, `route cert HOST --rm [--now | --until-replaced]`

use std::path::PathBuf;

use cluster_client::Error;
use cluster_input::quote::one_line;
use cluster_pb::control::v1::SetRouteCertificateRequest;

use super::RouteHostArgs;
use crate::commands::service::warnings::print_warnings;
use crate::compat::Release;
use crate::flags::read_pem;
use crate::invocation::Invocation;
use crate::text::format_rfc3339;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "An uploaded certificate replaces an issued one, and is not renewed: upload \
                  the next one before it expires."
)]
pub struct RouteCertArgs {
    #[command(flatten)]
    route: RouteHostArgs,

    /// The host's certificate followed by its chain, in PEM, such as fullchain.pem
    #[arg(long, value_name = "FILE", required_unless_present_any = ["rm", "now", "until_replaced"])]
    cert: Option<PathBuf>,

    /// Its private key, in PEM and without a password
    #[arg(long, value_name = "FILE", required_unless_present_any = ["rm", "now", "until_replaced"])]
    key: Option<PathBuf>,

    /// Remove the uploaded certificate; it serves until the cluster has obtained another
    #[arg(long, conflicts_with_all = ["cert", "key"])]
    rm: bool,

    /// With --rm, stop serving it at once, even if HTTPS fails until another is issued
    #[arg(long, requires = "rm", conflicts_with_all = ["cert", "key"])]
    now: bool,

    /// With --rm, serve it until the cluster has obtained another; this is the default, except with --compat 0.3
    #[arg(long, requires = "rm", conflicts_with_all = ["cert", "key", "now"])]
    until_replaced: bool,
}

pub async fn run(args: &RouteCertArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let host = &args.route.host;
    let is_immediate =
        args.now || invocation.global.compat.expects(Release::V0_3) && !args.until_replaced;
    let mut request = SetRouteCertificateRequest {
        host: host.clone(),
        keep_until_replaced: args.rm && !is_immediate,
        ..Default::default()
    };
    if let (Some(cert), Some(key)) = (&args.cert, &args.key) {
        request.chain = read_pem("--cert", cert, "CERTIFICATE")?;
        request.key = read_pem("--key", key, "PRIVATE KEY")?;
    }
    let stored = invocation.client()?.set_route_certificate(request).await?;
    if let Some(certificate) = stored.certificate.filter(|_| !args.rm) {
        let (issuer, expiry) =
            (one_line(&certificate.issuer), format_rfc3339(certificate.not_after_ms));
        invocation.printer.message(&format!("issued by {issuer}, valid until {expiry}"));
    }
    print_warnings(invocation, &stored.warnings);
    invocation.printer.print_line(host)
}
