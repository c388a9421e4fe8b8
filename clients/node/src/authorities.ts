// Gives the worker the authorities that the application's thread trusts.
//
// Node 20 has one set for the whole process. Later releases keep `--use-system-ca` and
// `tls.setDefaultCACertificates` for each thread, and the worker starts without the flags.

interface Recent {
  getCACertificates?(kind: "default" | "extra"): string[];
  setDefaultCACertificates?(certificates: string[]): void;
}

/** Node 22.19 has all of this. The module is slow to load, and few clients need it in this thread. */
const recent = (): Recent => (process.getBuiltinModule?.("node:tls") as Recent | undefined) ?? {};

/** Returns this thread's authorities in PEM, or nothing if each thread has them anyway. */
export function listAuthorities(): string[] | undefined {
  const tls = recent();
  if (!tls.getCACertificates || !tls.setDefaultCACertificates) return undefined;
  const all = tls.getCACertificates("default");
  // With `--use-openssl-ca`, Node can list only those of NODE_EXTRA_CA_CERTS.
  return all.join() === tls.getCACertificates("extra").join() ? undefined : all;
}

/**
 * Whether an intermediate authority of the process can be trusted without its root. For that, Node
 * 20 uses a store that lacks the authorities of NODE_EXTRA_CA_CERTS.
 */
export function allowsPartialChains(extraFile: string | undefined): boolean {
  return !extraFile || recent().getCACertificates !== undefined;
}

/** Makes this thread trust what `listAuthorities` has returned in another. */
export function adoptAuthorities(authorities: string[] | undefined): void {
  if (authorities) recent().setDefaultCACertificates?.(authorities);
}
