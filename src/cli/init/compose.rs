//! `init --compose`: the files that make the cluster's folder a project of Docker Compose.
//!
//! A container's user is not the one who ran `init`. So a member's folder is open to all users, and the project's folder
//! around it is what keeps them out. Docker mounts the inner folder without passing through the outer one.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::Result;
use super::files::{at, read_if_present, write};
use super::plan::{Member, Plan};

const FILE: &str = "compose.yaml";
/// What `init --compose` means without members.
pub const DEFAULT_MEMBERS: [&str; 3] =
    ["member1=127.0.0.1:2379", "member2=127.0.0.1:22379", "member3=127.0.0.1:32379"];

const HEAD: &str = r#"# `holdfast member` rewrites this file. Put your own changes into compose.override.yaml, which Compose reads too.
x-member: &member
  image: ${HOLDFAST_IMAGE}
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: ${HOLDFAST_MEMORY}
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}
  stop_grace_period: 30s
  environment:
    ETCD_CONFIG_FILE: /member/holdfast.yaml
    HOLDFAST_HOLD_VERSION: ${HOLDFAST_HOLD_VERSION}
    # For the health check.
    ETCDCTL_CACERT: /member/ca.crt
    # holdfast.yaml has these settings. An empty value withdraws that of the image.
    ETCD_ADVERTISE_CLIENT_URLS: ""
    ETCD_LISTEN_CLIENT_URLS: ""
    ETCD_LISTEN_PEER_URLS: ""
"#;

/// Makes `out` a project. Call this before any member's folder is written there.
pub fn create(plan: &Plan, out: &Path, image: &str) -> Result {
    fs::set_permissions(out, Permissions::from_mode(0o700)).map_err(at(out))?;
    let variables = format!(
        "\
# Docker names the volumes after the project, so another name would lose the data.
COMPOSE_PROJECT_NAME=holdfast-{}
HOLDFAST_IMAGE={image}
# The limit of each member. The default quota of 2 GiB needs this much.
HOLDFAST_MEMORY=7g
# `true` lets members of the previous release replace upgraded ones.
HOLDFAST_HOLD_VERSION=false
",
        &super::plan::random_text()?[..8]
    );
    write(&out.join(".env"), &variables)?;
    write(&out.join(FILE), &text(&plan.members))
}

/// Writes the services of `members` in place of those of `before`. Returns a notice if the operator had edited the file.
pub fn update(out: &Path, before: &[Member], members: &[Member]) -> Result<Option<String>> {
    let (file, new) = (out.join(FILE), text(members));
    let found = read_if_present(&file)?;
    if found.is_some() && before == members {
        return Ok(None);
    }
    let mut notice = None;
    if let Some(edited) = found.filter(|found| *found != text(before) && *found != new) {
        let copy = file.with_extension("yaml.edited");
        write(&copy, &edited)?;
        notice = Some(format!(
            "{FILE} had been edited, and is kept as {}: move your changes to compose.override.yaml",
            copy.display()
        ));
    }
    write(&file, &new)?;
    Ok(notice)
}

/// A name of an image, which `.env` can hold without quotes.
pub fn image(text: &str) -> std::result::Result<String, &'static str> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_./:@".contains(it);
    let is_name = !text.is_empty() && text.chars().all(is_plain);
    is_name
        .then(|| text.to_owned())
        .ok_or("write it like holdfast or registry.example/holdfast:TAG")
}

fn text(members: &[Member]) -> String {
    let mut sorted = members.to_vec();
    sorted.sort_by(|a, b| a.name.cmp(&b.name));
    let (mut services, mut volumes) = (String::new(), String::new());
    for Member { name, published, .. } in sorted {
        let ports = published.map(|address| format!("\"{address}:2379\"")).unwrap_or_default();
        // Docker takes a volume with a name of one letter for a drive of Windows.
        services += &format!(
            "  \"{name}\":\n    <<: *member\n    ports: [{ports}]\n    \
             volumes: [\"./{name}:/member:z\", \"{name}-data:/var/lib/holdfast\"]\n"
        );
        volumes += &format!("  {name}-data:\n");
    }
    format!("{HEAD}\nservices:\n{services}\nvolumes:\n{volumes}")
}
