//! `context create NAME [FILE|-]`

use std::path::PathBuf;
use std::time::Duration;

use cluster_client::Error;
use cluster_identity::{Context, Identity, KeyAndCsr};
use cluster_pb::control::v1::CreateUserRequest;
use cluster_values::duration::duration;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the person or program, as shown in lists and logs
    name: String,

    /// The file to write, readable by you only; `-` for standard output (default: NAME.json)
    file: Option<PathBuf>,

    /// Validity of the user's certificates, such as 24h or 365d (default: as the cluster's). They
    /// are renewed while the context is used
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    cert_validity: Option<Duration>,

    /// Replace the file if it exists
    #[arg(long, short)]
    force: bool,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let name = &args.name;
    let path = args.file.clone().unwrap_or_else(|| format!("{name}.json").into());
    let is_printed = path.as_os_str() == "-";
    if !is_printed && !args.force && path.exists() {
        let message = format!("{} exists already", path.display());
        return Err(Error::refused(message).hint("choose another file, or use --force"));
    }
    // The key is made here and never travels.
    let key = KeyAndCsr::generate().map_err(|error| Error::caused(&error))?;
    let mut client = invocation.client()?;
    let request = CreateUserRequest {
        name: name.clone(),
        csr_der: key.csr_pem.into_bytes(),
        cert_validity_s: args.cert_validity.map(|validity| validity.as_secs()),
    };
    let answer = client.create_user(request).await?;
    // From here on there is a user, with or without a file.
    let without_file = |error: Error| {
        error.hint(format!("`clusterctl context revoke {name}` removes the user; then repeat"))
    };
    let identity = Identity::new(answer.chain, key.key_pem, answer.ca)
        .map_err(|error| without_file(Error::caused(&error)))?;
    let context = Context::new(&answer.cluster_name, client.context().contacts(), &identity)
        .map_err(|error| without_file(Error::caused(&error)))?;
    let printer = &mut invocation.printer;
    if is_printed {
        let text = context.encode().map_err(|error| without_file(Error::caused(&error)))?;
        return printer.raw(&text);
    }
    context.save(&path).map_err(|error| without_file(Error::caused(&error)))?;
    let path = path.display().to_string();
    printer.say(&format!(
        "{name} uses it with `clusterctl context import FILE` or --context-file; it holds the key, so hand it \
         over secretly"
    ));
    printer.data(&path)
}

#[cfg(test)]
mod tests {
    use cluster_identity::{Ca, Role, Subject, now_unix};
    use cluster_pb::control::v1::CreateUserResponse;

    use super::*;
    use crate::testing::fake::{FakeManager, Script};
    use crate::testing::{ca, clusterctl, context};

    #[test]
    fn a_colleague_gets_a_file_that_works_elsewhere() {
        let authority = ca("c1");
        let signer = Ca::from_pem(authority.cert_pem(), authority.key_pem()).unwrap();
        let script = Script::default().answer(move |asked: &CreateUserRequest| {
            let (role, cluster_id) = (Role::Admin, signer.cluster_id().to_owned());
            let subject = Subject { role, node_id: "user1".into(), cluster_id };
            let (user, validity) = (Some(asked.name.as_str()), Duration::from_secs(3600));
            let chain = signer.sign_for(&asked.csr_der, &subject, user, now_unix(), validity);
            let (chain, ca) = (chain.unwrap(), signer.cert_pem().to_owned());
            Ok(CreateUserResponse { chain, ca, cluster_name: "prod".into() })
        });
        let manager = FakeManager::start(&authority, script);
        let own = context(&authority, "mine", vec![manager.address.to_string()]);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("anna.json").display().to_string();

        let ran = clusterctl(&own, &["context", "create", "anna", &file]);
        assert_eq!((ran.code, ran.out.trim()), (0, file.as_str()), "{}", ran.err);
        let made = Context::load(file.as_ref()).unwrap();
        assert_eq!((made.name.as_str(), made.contacts()), ("prod", own.contacts()));
        let identity = made.identity().unwrap();
        assert_eq!(identity.role, Role::Admin);
        assert_eq!(identity.leaf().unwrap().user.as_deref(), Some("anna"));
        assert_ne!(made.key_pem.expose(), own.key_pem.expose());

        let again = clusterctl(&own, &["context", "create", "ben", &file]);
        assert_eq!(again.code, 1);
        assert!(again.err.contains("exists already"), "{}", again.err);
        assert_eq!(manager.sent::<CreateUserRequest>().len(), 1, "nobody was created for it");
        let printed = clusterctl(&own, &["context", "create", "ben", "-"]);
        assert!(printed.out.starts_with('{') && printed.err.is_empty(), "{printed:?}");
    }
}
