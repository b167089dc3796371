//! `user create NAME [FILE|-]`

use std::path::PathBuf;
use std::time::Duration;

use cluster_client::Error;
use cluster_identity::{Context, Identity, KeyAndCsr};
use cluster_pb::control::v1::CreateUserRequest;
use cluster_values::duration::duration;

use cluster_model::rights::UserRole;

use super::{RightsArgs, report_rights};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct UserCreateArgs {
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

    #[command(flatten)]
    rights: RightsArgs,

    #[command(flatten)]
    trust: super::trust::TrustArgs,
}

pub async fn run(
    args: &UserCreateArgs,
    default_role: Option<UserRole>,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let Some(role) = args.rights.role.or(default_role) else {
        return Err(Error::usage("--role is missing")
            .hint("use viewer, proposer, operator, deployer or admin; --help explains them"));
    };
    // An admin needs no rights in the request, so that older managers accept it.
    let rights = args.rights.to_rights()?.filter(|_| role != UserRole::Admin);
    let name = &args.name;
    let path = args.file.clone().unwrap_or_else(|| format!("{name}.json").into());
    let to_stdout = path.as_os_str() == "-";
    let trust = args.trust.to_trust()?;
    let has_key = trust.is_none();
    if has_key && !to_stdout && !args.force && path.exists() {
        let message = format!("{} exists already", path.display());
        return Err(Error::refused(message).hint("choose another file, or use --force"));
    }
    // The private key is generated locally and is never sent to the managers.
    let key = KeyAndCsr::generate().map_err(|error| Error::caused(&error))?;
    let mut client = invocation.client()?;
    let request = CreateUserRequest {
        name: name.clone(),
        csr_der: key.csr_pem.into_bytes(),
        cert_validity_s: args.cert_validity.map(|validity| validity.as_secs()),
        rights,
        allow_current: args.rights.allow_current,
        trust,
    };
    let response = client.create_user(request).await?;
    if !has_key {
        report_rights(&mut invocation.printer, name, response.rights, &response.warnings);
        return args
            .trust
            .print_login(name, &response.ca, &mut client, &mut invocation.printer)
            .await;
    }
    // The user now exists, even if writing the file fails.
    let with_revoke_hint = |error: Error| {
        error.hint(format!("`clusterctl user rm {name}` removes the user; then repeat"))
    };
    let identity = Identity::new(response.chain, key.key_pem, response.ca)
        .map_err(|error| with_revoke_hint(Error::caused(&error)))?;
    let context = Context::new(&response.cluster_name, client.context().contacts(), &identity)
        .map_err(|error| with_revoke_hint(Error::caused(&error)))?;
    let printer = &mut invocation.printer;
    report_rights(printer, name, response.rights, &response.warnings);
    if to_stdout {
        let text = context.encode().map_err(|error| with_revoke_hint(Error::caused(&error)))?;
        return printer.write_stdout(&text);
    }
    context.save(&path).map_err(|error| with_revoke_hint(Error::caused(&error)))?;
    let path = path.display().to_string();
    printer.message(&format!(
        "{name} uses it with `clusterctl context import FILE` or --context-file; it holds the key, so hand it \
         over secretly"
    ));
    printer.print_line(&path)
}

#[cfg(test)]
mod tests {
    use cluster_identity::{ClusterCa, Role, Subject, now_unix};
    use cluster_pb::control::v1::CreateUserResponse;

    use super::*;
    use crate::testing::fake::{FakeManager, ManagerScript};
    use crate::testing::{ca, clusterctl, context};

    #[test]
    fn create_writes_a_usable_context_for_a_new_user() {
        let authority = ca("c1");
        let signer = ClusterCa::from_pem(authority.cert_pem(), authority.key_pem()).unwrap();
        let script = ManagerScript::default().with_handler(move |request: &CreateUserRequest| {
            let (role, cluster_id) = (Role::Admin, signer.cluster_id().to_owned());
            let subject = Subject { role, node_id: "user1".into(), cluster_id };
            let (user, validity) = (Some(request.name.as_str()), Duration::from_secs(3600));
            let chain =
                signer.sign_for_user(&request.csr_der, &subject, user, now_unix(), validity);
            let (chain, ca) = (chain.unwrap(), signer.cert_pem().to_owned());
            Ok(CreateUserResponse { chain, ca, cluster_name: "prod".into(), ..Default::default() })
        });
        let manager = FakeManager::start(&authority, script);
        let admin = context(&authority, "mine", vec![manager.address.to_string()]);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("anna.json").display().to_string();

        let output = clusterctl(&admin, &["context", "create", "anna", &file]);
        assert_eq!((output.code, output.out.trim()), (0, file.as_str()), "{}", output.err);
        let created = Context::load(file.as_ref()).unwrap();
        assert_eq!((created.name.as_str(), created.contacts()), ("prod", admin.contacts()));
        let identity = created.identity().unwrap();
        assert_eq!(identity.role, Role::Admin);
        assert_eq!(identity.leaf().unwrap().user.as_deref(), Some("anna"));
        assert_ne!(created.key_pem.expose(), admin.key_pem.expose());

        let duplicate = clusterctl(&admin, &["context", "create", "ben", &file]);
        assert_eq!(duplicate.code, 1);
        assert!(duplicate.err.contains("exists already"), "{}", duplicate.err);
        assert_eq!(
            manager.received::<CreateUserRequest>().len(),
            1,
            "a second user must not be created"
        );
        let printed = clusterctl(&admin, &["context", "create", "ben", "-"]);
        assert!(printed.out.starts_with('{') && printed.err.is_empty(), "{printed:?}");
    }
}
