package org.springframework.boot;

import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.AnnotationConfigUtils;
import org.springframework.context.annotation.ConfigurationClassPostProcessor;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/**
 * Stands in for Spring Boot: it gives Debian's Spring a database, and prints each change. That Spring cannot make
 * proxies of classes, so it ignores {@code Transactional}.
 */
public final class SpringApplication {
  static class WithoutProxies extends ConfigurationClassPostProcessor {
    @Override
    public void enhanceConfigurationClasses(ConfigurableListableBeanFactory beans) {}
  }

  public static void run(Class<?> application, String... arguments) {
    var db = new JdbcTemplate(new DriverManagerDataSource("jdbc:h2:mem:books;DB_CLOSE_DELAY=-1")) {
      @Override
      public int update(String statement, Object... values) {
        int rows = super.update(statement, values);
        System.out.println("changed " + rows);
        return rows;
      }
    };
    db.execute("CREATE TABLE charged (id VARCHAR)");
    var context = new AnnotationConfigApplicationContext();
    context.registerBeanDefinition(AnnotationConfigUtils.CONFIGURATION_ANNOTATION_PROCESSOR_BEAN_NAME,
        new RootBeanDefinition(WithoutProxies.class));
    context.getBeanFactory().registerSingleton("db", db);
    context.register(application);
    context.registerShutdownHook();
    context.refresh();
  }
}
