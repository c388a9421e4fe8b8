// The checks of a member's certificate that Node and OpenSSL do not make as Holdfast does.

import { checkServerIdentity, type DetailedPeerCertificate, type PeerCertificate } from "node:tls";

/** From RFC 5280: the tag of a certificate's first field, unless it has version 1. */
const VERSION_TAG = 0xa0;
/** In DER, this bit marks the number of further bytes that hold a size. */
const LONG_SIZE = 0x80;

/** Returns why a certificate that OpenSSL has verified must be refused. */
export function checkMember(host: string, certificate: PeerCertificate): Error | undefined {
  // Without a DNS name in subjectAltName, Node would accept the common name.
  const subject = { ...certificate.subject, CN: "" };
  if (checkServerIdentity(host, { ...certificate, subject })) {
    return new Error(`the certificate is not valid for ${host}: add that to its subjectAltName`);
  }
  // OpenSSL refuses a trusted signer with CA:FALSE, but not one that has only keyCertSign.
  const signers = signersOf(certificate as DetailedPeerCertificate);
  if (signers.every((it) => it.ca || isVersion1(it.raw))) return undefined;
  return new Error("the certificate's issuer is not a CA: sign with one that has CA:TRUE");
}

/** The chain ends with a certificate that has no issuer, or is its own. */
function signersOf(certificate: DetailedPeerCertificate): PeerCertificate[] {
  const issuer: DetailedPeerCertificate | undefined = certificate.issuerCertificate;
  return !issuer || issuer.raw.equals(certificate.raw) ? [] : [issuer, ...signersOf(issuer)];
}

/** Version 1 has no extensions, and OpenSSL requires such a signer to be its own issuer. */
function isVersion1(der: Buffer): boolean {
  function contentOf(element: number): number {
    const size = der.readUint8(element + 1);
    return element + 2 + (size & LONG_SIZE ? size - LONG_SIZE : 0);
  }
  return der[contentOf(contentOf(0))] !== VERSION_TAG;
}
