//! Certificates in the forms that real authorities issue, made with openssl: which of them a node, an
//! operator and an engine can use, and what the error says about the others.

use std::path::PathBuf;
use std::process::Command;

use leasehold_transport::{ListenerKind, ServerTls, TlsFiles, parse_certificates};
use tempfile::TempDir;

use crate::support::{GreetingServer, fetch_greeting, limits};

/// What an authority writes into its certificates, as openssl's configuration says it.
struct CaProfile {
    name: &'static str,
    /// In the authority's own certificate.
    ca_extensions: &'static str,
    /// In each certificate that it issues, besides the names and roles.
    leaf_extensions: &'static str,
    /// Whether another authority stands between the certificates and the trusted one.
    has_intermediate: bool,
    /// Whether certificates have no name besides those in the SAN. The SAN is critical then.
    has_empty_subject: bool,
    /// How the key is made, for `openssl genpkey`.
    key_options: &'static str,
    /// The extensions of a revocation list. Without any, the list has version 1.
    crl_extensions: &'static str,
}

const EC_KEY_OPTIONS: &str = "-algorithm EC -pkeyopt ec_paramgen_curve:P-256";
const RSA_KEY_OPTIONS: &str = "-algorithm RSA -pkeyopt rsa_keygen_bits:2048";

const CA_PROFILES: [CaProfile; 5] = [
    CaProfile {
        name: "step-ca",
        ca_extensions: "basicConstraints=critical,CA:true,pathlen:1\nkeyUsage=critical,keyCertSign,cRLSign\n\
                    subjectKeyIdentifier=hash",
        leaf_extensions: "keyUsage=critical,digitalSignature\nextendedKeyUsage=serverAuth,clientAuth\n\
                 subjectKeyIdentifier=hash\nauthorityKeyIdentifier=keyid\n\
                 1.3.6.1.4.1.37476.9000.64.1=ASN1:SEQUENCE:provisioner\n\
                 [provisioner]\ntype=INTEGER:1\nname=FORMAT:ASCII,OCTETSTRING:acme",
        has_intermediate: true,
        has_empty_subject: false,
        key_options: EC_KEY_OPTIONS,
        crl_extensions: "authorityKeyIdentifier=keyid",
    },
    CaProfile {
        name: "cert-manager",
        ca_extensions: "basicConstraints=critical,CA:true\nkeyUsage=critical,digitalSignature,keyEncipherment,keyCertSign\n\
                    subjectKeyIdentifier=hash",
        leaf_extensions: "basicConstraints=critical,CA:false\nkeyUsage=critical,digitalSignature,keyEncipherment\n\
                 extendedKeyUsage=serverAuth,clientAuth\nauthorityKeyIdentifier=keyid",
        has_intermediate: false,
        has_empty_subject: true,
        key_options: RSA_KEY_OPTIONS,
        crl_extensions: "authorityKeyIdentifier=keyid",
    },
    CaProfile {
        name: "easy-rsa",
        ca_extensions: "subjectKeyIdentifier=hash\nauthorityKeyIdentifier=keyid:always,issuer:always\n\
                    basicConstraints=CA:TRUE\nkeyUsage=cRLSign,keyCertSign",
        leaf_extensions: "basicConstraints=CA:FALSE\nsubjectKeyIdentifier=hash\n\
                 authorityKeyIdentifier=keyid,issuer:always\nextendedKeyUsage=serverAuth,clientAuth\n\
                 keyUsage=digitalSignature,keyEncipherment",
        has_intermediate: false,
        has_empty_subject: false,
        key_options: EC_KEY_OPTIONS,
        crl_extensions: "authorityKeyIdentifier=keyid:always,issuer:always",
    },
    CaProfile {
        name: "Windows (AD CS)",
        ca_extensions: "basicConstraints=critical,CA:true\nkeyUsage=digitalSignature,keyCertSign,cRLSign\n\
                    subjectKeyIdentifier=hash\n1.3.6.1.4.1.311.21.1=ASN1:INTEGER:0",
        leaf_extensions: "keyUsage=critical,digitalSignature,keyEncipherment\n\
                 extendedKeyUsage=serverAuth,clientAuth\nsubjectKeyIdentifier=hash\n\
                 authorityKeyIdentifier=keyid\n\
                 crlDistributionPoints=URI:ldap:///CN=issuer?certificateRevocationList\n\
                 authorityInfoAccess=caIssuers;URI:ldap:///CN=issuer?cACertificate\n\
                 1.3.6.1.4.1.311.21.7=ASN1:SEQUENCE:template\n\
                 1.3.6.1.4.1.311.21.10=ASN1:SEQUENCE:policies\n\
                 [template]\nid=OID:1.3.6.1.4.1.311.21.8.1\nmajor=INTEGER:100\nminor=INTEGER:3\n\
                 [policies]\nserver=SEQUENCE:for_servers\nclient=SEQUENCE:for_clients\n\
                 [for_servers]\nid=OID:1.3.6.1.5.5.7.3.1\n[for_clients]\nid=OID:1.3.6.1.5.5.7.3.2",
        has_intermediate: true,
        has_empty_subject: false,
        key_options: RSA_KEY_OPTIONS,
        crl_extensions: "authorityKeyIdentifier=keyid\n1.3.6.1.4.1.311.21.1=ASN1:INTEGER:0",
    },
    CaProfile {
        name: "openssl ca",
        ca_extensions: "basicConstraints=CA:TRUE",
        leaf_extensions: "basicConstraints=CA:FALSE\nnsComment=\"OpenSSL Generated Certificate\"\n\
                 subjectKeyIdentifier=hash\nauthorityKeyIdentifier=keyid,issuer",
        has_intermediate: false,
        has_empty_subject: false,
        key_options: EC_KEY_OPTIONS,
        crl_extensions: "",
    },
];

const NODE_SAN: &str =
    "DNS:localhost,IP:127.0.0.1,URI:leasehold://role/peer/east-1,URI:leasehold://node/1";
const ADMIN_SAN: &str = "URI:leasehold://role/admin/alice";
const ENGINE_SAN: &str = "URI:leasehold://role/engine/ivr";

/// An authority that openssl keeps in a folder.
struct OpensslCa<'a> {
    directory: TempDir,
    profile: &'a CaProfile,
    /// The name of the certificate and key that sign: `ca`, or the authority between.
    signer: &'static str,
}

impl<'a> OpensslCa<'a> {
    fn new(form: &'a CaProfile) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut authority = Self { directory: home, profile: form, signer: "ca" };
        authority.write("authority.ext", &format!("[of_authority]\n{}\n", form.ca_extensions));
        authority.generate_key("ca");
        authority.openssl(
            "req -x509 -new -key ca.key -out ca.pem -subj /CN=Example -days 2 -config authority.ext \
             -extensions of_authority",
        );
        if form.has_intermediate {
            authority.sign("between", "/CN=between", "authority.ext", "of_authority");
            authority.signer = "between";
        }
        authority
    }

    /// Issues a certificate and its key to `name`. Returns the files.
    fn issue(&self, name: &str, names: &str) -> TlsFiles {
        let (subject, critical) = match self.profile.has_empty_subject {
            true => ("/".to_owned(), "critical,"),
            false => (format!("/CN={name}"), ""),
        };
        let issued = self.profile.leaf_extensions;
        self.write(
            "issued.ext",
            &format!("[issued]\nsubjectAltName={critical}{names}\n{issued}\n"),
        );
        self.sign(name, &subject, "issued.ext", "issued");
        if self.profile.has_intermediate {
            let chain = [name, "between"].map(|it| self.read(&format!("{it}.pem"))).concat();
            self.write(&format!("{name}.pem"), &chain);
        }
        let (certificate, key) =
            (self.path(&format!("{name}.pem")), self.path(&format!("{name}.key")));
        TlsFiles { ca: self.path("ca.pem"), certificate, key, revoked: None }
    }

    /// Makes a key and a certificate for it.
    fn sign(&self, name: &str, subject: &str, extensions: &str, section: &str) {
        let signer = self.signer;
        self.generate_key(name);
        self.openssl(&format!("req -new -key {name}.key -subj {subject} -out {name}.csr"));
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA {signer}.pem -CAkey {signer}.key -CAcreateserial -days 1 \
             -extfile {extensions} -extensions {section} -out {name}.pem"
        ));
    }

    /// Returns a revocation list with the certificate of `name`.
    fn revoke(&self, name: &str) -> PathBuf {
        let serial = self.openssl(&format!("x509 -in {name}.pem -noout -serial"));
        let serial = serial.trim().strip_prefix("serial=").unwrap();
        self.write(
            "index",
            &format!("R\t991231000000Z\t260101000000Z\t{serial}\tunknown\t/CN=x\n"),
        );
        self.write("number", "01\n");
        let extensions =
            if self.profile.crl_extensions.is_empty() { "" } else { "crl_extensions=list" };
        self.write(
            "ca.conf",
            &format!(
                "[ca]\ndefault_ca=it\n[it]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n\
                 {extensions}\n[list]\n{}\n",
                self.profile.crl_extensions
            ),
        );
        let signer = self.signer;
        self.openssl(&format!(
            "ca -gencrl -config ca.conf -cert {signer}.pem -keyfile {signer}.key -crldays 1 -out revoked.pem"
        ));
        self.path("revoked.pem")
    }

    fn generate_key(&self, name: &str) {
        self.openssl(&format!("genpkey {} -out {name}.key", self.profile.key_options));
    }

    /// Runs openssl in the folder. Returns what it prints.
    fn openssl(&self, arguments: &str) -> String {
        let mut openssl = Command::new("openssl");
        let output =
            openssl.args(arguments.split_whitespace()).current_dir(&self.directory).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{}: {arguments}: {output:?}", self.profile.name);
        String::from_utf8(output.stdout).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }
}

#[tokio::test]
async fn nodes_operators_and_engines_can_use_certificates_of_common_authorities() {
    for form in &CA_PROFILES {
        let name = form.name;
        let authority = OpensslCa::new(form);
        let [node, admin, engine] =
            [("east-1", NODE_SAN), ("alice", ADMIN_SAN), ("ivr", ENGINE_SAN)]
                .map(|(name, names)| authority.issue(name, names));
        let revoked = Some(authority.revoke("alice"));
        let operators = GreetingServer::tls(ListenerKind::Admin, node.clone(), limits());
        let engines = GreetingServer::tls(ListenerKind::Engines, node.clone(), limits());
        let said = fetch_greeting(operators.address, &admin).await;
        assert_eq!(said, Ok("`alice` (admin)".to_owned()), "{name}");
        let said = fetch_greeting(engines.address, &engine).await;
        assert_eq!(said, Ok("`ivr` (engine)".to_owned()), "{name}");

        let operators =
            GreetingServer::tls(ListenerKind::Admin, TlsFiles { revoked, ..node }, limits());
        let refused = fetch_greeting(operators.address, &admin).await.unwrap_err();
        assert!(refused.contains("CertificateRevoked"), "{name}: {refused}");
    }
}

/// The steps that docs/security.md names. Both authorities have the same name.
#[tokio::test]
async fn an_authority_is_replaced_while_nodes_and_operators_keep_their_connections() {
    for form in &CA_PROFILES {
        let [old, new] = [OpensslCa::new(form), OpensslCa::new(form)];
        let (old_ca, new_ca) = (old.read("ca.pem"), new.read("ca.pem"));
        old.write("trusted.pem", &old_ca);
        let trusted = |files| TlsFiles { ca: old.path("trusted.pem"), ..files };
        let node = trusted(old.issue("east-1", NODE_SAN));
        let admin = trusted(old.issue("alice", ADMIN_SAN));
        let operators = GreetingServer::tls(ListenerKind::Admin, node.clone(), limits());
        let credentials = operators.tls.as_ref().unwrap().credentials();

        old.write("trusted.pem", &(old_ca + &new_ca));
        credentials.refresh().await;
        let renewed = new.issue("east-1", NODE_SAN);
        std::fs::copy(&renewed.certificate, &node.certificate).unwrap();
        std::fs::copy(&renewed.key, &node.key).unwrap();
        credentials.refresh().await;
        let next = trusted(new.issue("alice", ADMIN_SAN));
        for admin in [&admin, &next] {
            let said = fetch_greeting(operators.address, admin).await;
            assert_eq!(said, Ok("`alice` (admin)".to_owned()), "{}", form.name);
        }
        old.write("both.pem", &old.read("trusted.pem"));
        old.write("trusted.pem", &new_ca);
        credentials.refresh().await;
        let late = TlsFiles { ca: old.path("both.pem"), ..admin };
        assert!(fetch_greeting(operators.address, &late).await.is_err(), "{}", form.name);
    }
}

/// An authority that may issue certificates only for some hosts could else make administrators.
#[tokio::test]
async fn an_authority_for_some_hosts_makes_no_administrators_besides_others() {
    let limited = CaProfile {
        ca_extensions: "basicConstraints=critical,CA:TRUE\nnameConstraints=permitted;DNS:localhost,\
                    permitted;IP:127.0.0.1/255.255.255.255",
        ..CA_PROFILES[4]
    };
    let (company, branch) = (OpensslCa::new(&CA_PROFILES[4]), OpensslCa::new(&limited));
    let both = company.path("both.pem");
    std::fs::write(&both, company.read("ca.pem") + &branch.read("ca.pem")).unwrap();
    let of = |issuer: &OpensslCa<'_>, name: &str, names: &str| TlsFiles {
        ca: both.clone(),
        ..issuer.issue(name, names)
    };
    let [admin, engine] =
        [("bob", ADMIN_SAN), ("ivr", ENGINE_SAN)].map(|(name, names)| of(&branch, name, names));
    let node = of(&company, "east-1", NODE_SAN);
    let operators = GreetingServer::tls(ListenerKind::Admin, node.clone(), limits());
    let refused = fetch_greeting(operators.address, &admin).await.unwrap_err();
    assert!(refused.contains("AccessDenied"), "{refused}");
    let engines = GreetingServer::tls(ListenerKind::Engines, node, limits());
    assert_eq!(fetch_greeting(engines.address, &engine).await, Ok("`ivr` (engine)".to_owned()));
    // Engines need no certificate, so the node accepts this one, without an administrator's rights.
    assert_eq!(fetch_greeting(engines.address, &admin).await, Ok("`alice` (no role)".to_owned()));

    // A cluster that has its own certificates from such an authority depends on it.
    for node in [of(&branch, "west-1", NODE_SAN), branch.issue("west-2", NODE_SAN)] {
        let operators = GreetingServer::tls(ListenerKind::Admin, node, limits());
        let said = fetch_greeting(operators.address, &admin).await;
        assert_eq!(said, Ok("`alice` (admin)".to_owned()));
    }
}

/// Files as Windows, editors and other programs write them.
#[test]
fn certificate_files_are_read_in_each_usual_form_or_the_error_names_the_form() {
    let authority = OpensslCa::new(&CA_PROFILES[2]);
    let node = authority.issue("east-1", NODE_SAN);
    let opened = |files: TlsFiles| {
        let opened = ServerTls::open(ListenerKind::Engines, files, false);
        opened.map(drop).map_err(|error| error.to_string())
    };
    authority.openssl("x509 -in ca.pem -outform DER -out ca.cer");
    authority.openssl("x509 -in east-1.pem -outform DER -out east-1.cer");
    authority.openssl("pkey -in east-1.key -outform DER -out east-1.der");
    authority.openssl("x509 -in east-1.pem -text -out text.pem");
    let [ca, certificate, key] =
        ["ca.cer", "east-1.cer", "east-1.der"].map(|name| authority.path(name));
    assert_eq!(opened(TlsFiles { ca, certificate, key, revoked: None }), Ok(()));
    let pem = authority.read("east-1.pem");
    let forms = [
        ("text", authority.read("text.pem").into_bytes()),
        ("line ends of Windows", pem.replace('\n', "\r\n").into_bytes()),
        ("a byte order mark", [b"\xEF\xBB\xBF", pem.as_bytes()].concat()),
        ("UTF-16", utf_16(&format!("\u{FEFF}{pem}"))),
        ("spaces after and empty lines", pem.replace('\n', "  \n\n").into_bytes()),
    ];
    for (form, contents) in forms {
        let certificate = authority.path("other.pem");
        std::fs::write(&certificate, contents).unwrap();
        assert_eq!(opened(TlsFiles { certificate, ..node.clone() }), Ok(()), "{form}");
    }

    authority.openssl("crl2pkcs7 -nocrl -certfile east-1.pem -out east-1.p7b");
    authority.openssl("crl2pkcs7 -nocrl -certfile east-1.pem -outform DER -out der.p7b");
    authority
        .openssl("pkcs12 -export -in east-1.pem -inkey east-1.key -passout pass:x -out east-1.pfx");
    for (file, expected) in [
        ("east-1.p7b", "`openssl pkcs7 -print_certs"),
        ("der.p7b", "`openssl pkcs7 -inform DER"),
        ("east-1.pfx", "`openssl pkcs12"),
        ("east-1.csr", "a request"),
        ("east-1.key", "a private key: were two files mixed up?"),
    ] {
        let error =
            opened(TlsFiles { certificate: authority.path(file), ..node.clone() }).unwrap_err();
        assert!(error.contains(&format!("{file} holds no certificate, but")), "{error}");
        assert!(error.contains(expected), "{error}");
    }
    let error = opened(TlsFiles { key: node.certificate.clone(), ..node }).unwrap_err();
    assert!(error.contains("holds no private key, but a certificate"), "{error}");
}

#[tokio::test]
async fn a_revocation_list_counts_whatever_stands_before_it_in_the_file() {
    let authority = OpensslCa::new(&CA_PROFILES[2]);
    let node = authority.issue("east-1", NODE_SAN);
    let admin = authority.issue("alice", ADMIN_SAN);
    authority.issue("bob", ADMIN_SAN);
    let [[old_pem, old_der], [pem, der]] = ["bob", "alice"].map(|name| {
        authority.revoke(name);
        authority.openssl("crl -in revoked.pem -outform DER -out revoked.crl");
        ["revoked.pem", "revoked.crl"].map(|file| std::fs::read(authority.path(file)).unwrap())
    });
    let text = authority.openssl("crl -in revoked.pem -text -issuer -lastupdate -crlnumber");
    let other = authority.openssl("x509 -in bob.pem -noout -fingerprint -sha256");
    let rows: [(&str, &[u8], &[u8]); 8] = [
        ("DER, DER", &old_der, &der),
        ("PEM, DER", &old_pem, &der),
        ("DER, PEM", &old_der, &pem),
        ("DER, a fingerprint", &der, other.as_bytes()),
        ("a fingerprint, DER", other.as_bytes(), &der),
        ("PEM without a line end, PEM", old_pem.trim_ascii_end(), &pem),
        ("PEM, UTF-16", &old_pem, &utf_16(&text)),
        ("UTF-16, DER", &utf_16("\u{FEFF}# Отозванные\r\n"), &der),
    ];
    for (form, first, second) in rows {
        let file = authority.path("both");
        std::fs::write(&file, [first, second].concat()).unwrap();
        let files = TlsFiles { revoked: Some(file), ..node.clone() };
        files.validate_revocation_file().expect(form);
        let operators = GreetingServer::tls(ListenerKind::Admin, files, limits());
        let refused = fetch_greeting(operators.address, &admin).await.expect_err(form);
        assert!(refused.contains("CertificateRevoked"), "{form}: {refused}");
    }
}

#[test]
fn each_certificate_in_a_file_is_found_or_the_error_names_what_is_not_understood() {
    let authority = OpensslCa::new(&CA_PROFILES[2]);
    authority.issue("east-1", NODE_SAN);
    authority.openssl("x509 -in ca.pem -outform DER -out ca.cer");
    authority.openssl("pkcs12 -export -in east-1.pem -inkey east-1.key -passout pass:x -out a.pfx");
    let bags = authority.openssl("pkcs12 -in a.pfx -passin pass:x -nodes");
    let (pem, der) = (authority.read("ca.pem"), std::fs::read(authority.path("ca.cer")).unwrap());
    let each_line = |before: &str| pem.lines().map(|it| format!("{before}{it}\n")).collect();
    let parameters = authority.openssl("ecparam -name prime256v1");
    let second_parts: [(Vec<u8>, Result<usize, &str>); 15] = [
        ([&der[..], &der, b"\n"].concat(), Ok(3)),
        (bags.into(), Ok(2)),
        (parameters.into(), Ok(1)),
        (utf_16(&pem), Ok(2)),
        (pem.replace('\n', "\r").into(), Ok(2)),
        (String::into_bytes(each_line("    ")), Ok(2)),
        (String::into_bytes(each_line("# ")), Ok(1)),
        (String::into_bytes(each_line("> ")), Err("is not a line of its own")),
        (format!("# no line end{pem}").into(), Err("is not a line of its own")),
        ([b"# no line end", &der[..]].concat(), Err("neither text nor DER")),
        (vec![0; 512], Err("neither text nor DER")),
        (der[..100].to_vec(), Err("block 2 of ca is damaged: it is DER, and is cut short")),
        ([&pem[..93], &pem].concat().into(), Err("`-----END …-----` is missing")),
        (authority.openssl("crl2pkcs7 -nocrl -certfile ca.pem").into(), Err("it has PKCS #7")),
        (authority.openssl("x509 -in ca.pem -trustout").into(), Err("with trust settings")),
    ];
    for (row, (second, expected)) in second_parts.into_iter().enumerate() {
        match (parse_certificates("ca".as_ref(), &[pem.as_bytes(), &second].concat()), expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found.len(), expected, "row {row}"),
            (Err(error), Err(cause)) => {
                assert!(error.to_string().contains(cause), "{row}: {error}")
            }
            (found, expected) => panic!("row {row}: {found:?}, expected {expected:?}"),
        }
    }
}

fn utf_16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}
