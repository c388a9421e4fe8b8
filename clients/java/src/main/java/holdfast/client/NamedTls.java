package holdfast.client;

import java.security.SecureRandom;
import javax.net.ssl.KeyManager;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLContextSpi;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLServerSocketFactory;
import javax.net.ssl.SSLSessionContext;
import javax.net.ssl.SSLSocketFactory;
import javax.net.ssl.TrustManager;

/**
 * TLS that verifies one host name, whatever address is dialled. A server name in the SSLParameters
 * would not do, because the JDK then also accepts a certificate for the address.
 */
final class NamedTls extends SSLContextSpi {
  private final SSLContext tls;
  private final String name;

  private NamedTls(SSLContext tls, String name) {
    this.tls = tls;
    this.name = name;
  }

  static SSLContext of(SSLContext tls, String name) {
    return new SSLContext(new NamedTls(tls, name), tls.getProvider(), tls.getProtocol()) {};
  }

  @Override
  protected SSLEngine engineCreateSSLEngine(String address, int port) {
    return tls.createSSLEngine(name, port);
  }

  @Override
  protected SSLEngine engineCreateSSLEngine() {
    return tls.createSSLEngine(name, -1);
  }

  @Override
  protected void engineInit(KeyManager[] keys, TrustManager[] trust, SecureRandom random) {
    throw new UnsupportedOperationException("it is initialized");
  }

  @Override
  protected SSLSocketFactory engineGetSocketFactory() {
    return tls.getSocketFactory();
  }

  @Override
  protected SSLServerSocketFactory engineGetServerSocketFactory() {
    return tls.getServerSocketFactory();
  }

  @Override
  protected SSLSessionContext engineGetServerSessionContext() {
    return tls.getServerSessionContext();
  }

  @Override
  protected SSLSessionContext engineGetClientSessionContext() {
    return tls.getClientSessionContext();
  }
}
