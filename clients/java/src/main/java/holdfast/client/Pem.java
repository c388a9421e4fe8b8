package holdfast.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;

/** Makes a TLS context from the contents of PEM files. */
final class Pem {
  /** The store never leaves memory, but its format needs a password. */
  private static final String STORE_PASSWORD = "holdfast";

  private Pem() {}

  /**
   * Without authorities it trusts those of the JVM. The certificate and its key may be null too.
   */
  static SSLContext context(byte[] authorities, byte[] certificate, byte[] key)
      throws GeneralSecurityException, IOException {
    SSLContext context = SSLContext.getInstance("TLS");
    context.init(
        certificate == null ? null : identity(certificate, key),
        authorities == null ? null : trust(authorities),
        null);
    return context;
  }

  private static TrustManager[] trust(byte[] authorities)
      throws GeneralSecurityException, IOException {
    KeyStore store = emptyStore();
    for (Certificate authority : certificates(authorities)) {
      store.setCertificateEntry("authority-" + store.size(), authority);
    }
    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(store);
    return factory.getTrustManagers();
  }

  private static KeyManager[] identity(byte[] certificate, byte[] key)
      throws GeneralSecurityException, IOException {
    Certificate[] chain = certificates(certificate);
    KeyStore store = emptyStore();
    store.setKeyEntry(
        "client", privateKey(key, chain[0].getPublicKey()), STORE_PASSWORD.toCharArray(), chain);
    var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    factory.init(store, STORE_PASSWORD.toCharArray());
    return factory.getKeyManagers();
  }

  private static KeyStore emptyStore() throws GeneralSecurityException, IOException {
    KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
    store.load(null, null);
    return store;
  }

  private static Certificate[] certificates(byte[] file) throws GeneralSecurityException {
    var factory = CertificateFactory.getInstance("X.509");
    var found = new ArrayList<Certificate>();
    for (byte[] block : blocks(file, "CERTIFICATE")) {
      found.add(factory.generateCertificate(new ByteArrayInputStream(block)));
    }
    if (found.isEmpty()) {
      throw new GeneralSecurityException("a file has no certificate");
    }
    return found.toArray(Certificate[]::new);
  }

  private static PrivateKey privateKey(byte[] file, PublicKey partner)
      throws GeneralSecurityException {
    var keys = new ArrayList<>(blocks(file, "PRIVATE KEY"));
    blocks(file, "(?:RSA|EC) PRIVATE KEY").forEach(bare -> keys.add(toPkcs8(bare, partner)));
    if (keys.isEmpty()) {
      throw new GeneralSecurityException("the key's file has no unencrypted key");
    }
    return KeyFactory.getInstance(partner.getAlgorithm())
        .generatePrivate(new PKCS8EncodedKeySpec(keys.get(0)));
  }

  /**
   * Java reads only PKCS #8, but cfssl and kubeadm write bare keys. The envelope is the DER
   * sequence of version 0, the algorithm, and the bare key. The public key begins with the same
   * algorithm.
   */
  private static byte[] toPkcs8(byte[] bare, PublicKey partner) {
    byte[] info = partner.getEncoded();
    int start = info[1] < 0 ? 2 + (info[1] & 0x7f) : 2;
    byte[] algorithm = Arrays.copyOfRange(info, start, start + 2 + info[start + 1]);
    byte[] key = der(0x04, bare);
    var content = ByteBuffer.allocate(3 + algorithm.length + key.length);
    return der(0x30, content.put(new byte[] {2, 1, 0}).put(algorithm).put(key).array());
  }

  private static byte[] der(int tag, byte[] content) {
    int length = content.length;
    byte[] head =
        length < 0x80
            ? new byte[] {(byte) length}
            : length < 0x100
                ? new byte[] {(byte) 0x81, (byte) length}
                : new byte[] {(byte) 0x82, (byte) (length >> 8), (byte) length};
    return ByteBuffer.allocate(1 + head.length + length)
        .put((byte) tag)
        .put(head)
        .put(content)
        .array();
  }

  private static List<byte[]> blocks(byte[] file, String label) {
    var block = Pattern.compile("-----BEGIN " + label + "-----([A-Za-z0-9+/=\\s]+)-----END");
    return block
        .matcher(new String(file, ISO_8859_1))
        .results()
        .map(it -> Base64.getMimeDecoder().decode(it.group(1)))
        .toList();
  }
}
