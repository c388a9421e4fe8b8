<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <groupId>holdfast</groupId>
  <artifactId>holdfast-client</artifactId>
  <version>0.10.0</version>
  <name>Holdfast for Java</name>
  <description>Locks, elections, shards, live settings and jobs that run once, in a Holdfast cluster.</description>

  <properties>
    <maven.compiler.release>17</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <!-- Maven Central's 2.22.2 cannot read a module of Java 17. Debian's offline repository needs -Dsurefire.version=2.22.3. -->
    <surefire.version>3.6.1</surefire.version>
  </properties>

  <dependencies>
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter</artifactId>
      <version>5.9.2</version>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-resources-plugin</artifactId>
        <version>3.3.0</version>
      </plugin>
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId>
        <version>3.10.1</version>
        <executions>
          <execution>
            <id>default-testCompile</id>
            <configuration>
              <!-- Only the tests use java.logging, to collect the library's warnings. -->
              <compilerArgs>
                <arg>--add-modules=java.logging</arg>
                <arg>--add-reads=holdfast.client=java.logging</arg>
              </compilerArgs>
            </configuration>
          </execution>
        </executions>
      </plugin>
      <plugin>
        <artifactId>maven-surefire-plugin</artifactId>
        <version>${surefire.version}</version>
        <configuration>
          <!-- Debian's Surefire does not open the module to JUnit by itself. -->
          <argLine>--add-modules=java.logging --add-reads=holdfast.client=java.logging --add-opens=holdfast.client/holdfast.client=ALL-UNNAMED</argLine>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <version>3.3.0</version>
      </plugin>
      <plugin>
        <artifactId>maven-install-plugin</artifactId>
        <version>3.1.0</version>
      </plugin>
    </plugins>
  </build>
</project>
