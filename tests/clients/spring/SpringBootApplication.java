package org.springframework.boot.autoconfigure;

import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import org.springframework.context.annotation.Configuration;

/** Stands in for Spring Boot's annotation. Debian has only Spring itself. */
@Configuration
@Retention(RetentionPolicy.RUNTIME)
public @interface SpringBootApplication {}
